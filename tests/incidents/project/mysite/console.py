from mysite.settings import *
from mysite.settings import INSTALLED_APPS

needed = ["admin", "auth", "contenttypes", "sessions", "messages", "staticfiles"]
INSTALLED_APPS = list(dict.fromkeys([*INSTALLED_APPS, *(f"django.contrib.{n}" for n in needed)]))
if "whitenoise.runserver_nostatic" in INSTALLED_APPS:  # it stops runserver serving static files
    INSTALLED_APPS.remove("whitenoise.runserver_nostatic")
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "operations.http.content_policy.ContentPolicyMiddleware",
]
if "allauth.account" in INSTALLED_APPS:  # it refuses to start without its middleware
    MIDDLEWARE.append("allauth.account.middleware.AccountMiddleware")
processors = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": processors},
    }
]
ROOT_URLCONF = "mysite.console_urls"
STATIC_URL = "static/"
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    **globals().get("STORAGES", {}),
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}
FORM_RENDERER = "django.forms.renderers.DjangoTemplates"
AUTHENTICATION_BACKENDS = ["mysite.console_users.Backend"]
SESSION_COOKIE_NAME = "console_session"
