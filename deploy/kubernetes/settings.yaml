# docs/reference/settings.md lists all settings. What contains a password is in the secret sekali-secrets.
apiVersion: v1
kind: ConfigMap
metadata: {name: sekali-settings, labels: {step: first}}
data:
  ALLOWED_HOSTS: api.example.org
  BEHIND_TLS: "1"
  FLOWER_ADDRESS: 0.0.0.0
