"""What tells people about the health of the platform.

``checks`` looks at the settings before a process starts. ``doctor`` tells a person what is wrong
with the running platform, and ``exporter`` gives its numbers to Prometheus. ``figures`` reads what
they and the admin's pages show, and ``command_lines`` writes the commands that they advise.
"""
