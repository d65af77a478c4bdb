"""The settings of this project. Those of the platform itself are in ``sekali/conf.py``.

Durations are seconds.
"""

import sys
from datetime import timedelta
from pathlib import Path

from config import readers, server_settings
from config.variables import UNPREFIXED, environment
from sekali import env

globals().update(UNPREFIXED)

BASE_DIR = Path(__file__).resolve().parent.parent

env.topic("Django")

DEBUG = env.flag("DEBUG", False, "Show errors and data in browsers.")
SECRET_KEY = env.secret("SECRET_KEY", "Django's secret key.")
ALLOWED_HOSTS = env.words(
    "ALLOWED_HOSTS",
    ["localhost", "127.0.0.1", "[::1]"],
    "The names under which clients reach the API.",
)
PRIVATE_HOSTS = env.words(
    "PRIVATE_HOSTS",
    [],
    "Servers on a private network, for which manage.py check --deploy demands no TLS.",
)
EXTRA_APPS = env.words(
    "EXTRA_APPS",
    [],
    "Modules of further Django apps. Their URLs are included under /api/v1/.",
)
ADMIN_SECOND_FACTOR = env.flag(
    "ADMIN_SECOND_FACTOR",
    False,
    "The admin's login also needs an authenticator app.",
)
LOG_LEVEL = env.text("LOG_LEVEL", "INFO", "DEBUG, INFO, WARNING or ERROR.")
LOG_FORMAT = readers.choice(
    "LOG_FORMAT",
    "auto",
    ("auto", "json", "text", "colour"),
    "json for programs, text or colour for people; auto: colour on a terminal, else json.",
)
if LOG_FORMAT == "auto":
    LOG_FORMAT = "colour" if sys.stderr.isatty() else "json"
SENTRY_DSN = env.secret("SENTRY_DSN", "The project in Sentry that gets errors.")
SENTRY_TRACES_SAMPLE_RATE = readers.fraction(
    "SENTRY_TRACES_SAMPLE_RATE",
    0.01,
    "The fraction of requests and attempts that Sentry traces. Errors are always sent.",
)
OTEL_EXPORTER_OTLP_ENDPOINT = env.url(
    "OTEL_EXPORTER_OTLP_ENDPOINT",
    "",
    "The OpenTelemetry collector for traces. Install the extra otel.",
    schemes=("http", "https"),
)
OTEL_SERVICE_NAME = env.text("OTEL_SERVICE_NAME", "sekali", "The name of the platform in traces.")

INSTALLED_APPS = [
    "config.apps.ConfigApp",
    "purchases.apps.PurchasesApp",
    "inventory.apps.InventoryApp",
    "operations.apps.OperationsApp",
    "locks.apps.LocksApp",
    "config.apps.SecondFactorAdmin" if ADMIN_SECOND_FACTOR else "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "axes",
    "corsheaders",
    "rest_framework",
    "drf_spectacular",
    "drf_spectacular_sidecar",
    *(("django_otp", "django_otp.plugins.otp_totp") if ADMIN_SECOND_FACTOR else ()),
    *EXTRA_APPS,
]

MIDDLEWARE = [
    "config.middleware.outermost",
    "config.middleware.ContentPolicyMiddleware",
    "django.middleware.security.SecurityMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "corsheaders.middleware.CorsMiddleware",
    *(
        ("config.frozen_database.FrozenDatabaseMiddleware",)
        if environment.SEKALI_ROLE == "api"
        else ()
    ),
    "config.middleware.SessionMiddleware",
    "config.middleware.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "config.middleware.AuthenticationMiddleware",
    *(("django_otp.middleware.OTPMiddleware",) if ADMIN_SECOND_FACTOR else ()),
    "config.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "axes.middleware.AxesMiddleware",
]

ROOT_URLCONF = "config.urls"
WSGI_APPLICATION = "config.wsgi.application"
APPEND_SLASH = False

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]

AUTH_PASSWORD_VALIDATORS = [
    {
        "NAME": "django.contrib.auth.password_validation.MinimumLengthValidator",
        "OPTIONS": {"min_length": 12},
    },
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
]
AUTHENTICATION_BACKENDS = [
    "axes.backends.AxesStandaloneBackend",
    "django.contrib.auth.backends.ModelBackend",
]
AXES_FAILURE_LIMIT = 10
AXES_COOLOFF_TIME = timedelta(minutes=5)
AXES_RESET_COOL_OFF_ON_FAILURE_DURING_LOCKOUT = False
AXES_LOCKOUT_PARAMETERS = ["username", "ip_address"]
AXES_CLIENT_IP_CALLABLE = "config.admin.login.network_of"
AXES_USERNAME_CALLABLE = "config.admin.login.account_of"
AXES_SENSITIVE_PARAMETERS = ["username", "ip_address", "otp_token", "csrfmiddlewaretoken"]
AXES_COOLOFF_MESSAGE = "Too many attempts. Try again in 5 minutes."
AXES_DISABLE_ACCESS_LOG = AXES_ENABLE_RETRY_AFTER_HEADER = True
AXES_ENABLE_ADMIN = AXES_VERBOSE = False
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LANGUAGE_CODE = "en"
TIME_ZONE = "UTC"
USE_TZ = True
FORMAT_MODULE_PATH = ["config.formats"]
STATIC_URL = "/static/"
#: Files of admin and documentation page come straight from their packages, without a copy.
WHITENOISE_USE_FINDERS = True
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}

# --- PostgreSQL ----------------------------------------------------------------------

env.topic("PostgreSQL")

_database = readers.database(
    "DATABASE_URL",
    "postgresql://postgres@localhost:5432/sekali",
    "The database. Options such as sslmode follow a question mark. HOST:PORT,HOST:PORT names a "
    "primary and its standby.",
)
DATABASES = {
    "default": {
        **server_settings.DATABASE_CONNECTION,
        **_database,
        "OPTIONS": {**_database["OPTIONS"], **server_settings.DATABASE_CONNECTION["OPTIONS"]},
    }
}

# For EXTRA_APPS. Sekali has connections of its own.
CACHES = server_settings.CACHES

# --- API -----------------------------------------------------------------------------

env.topic("API")

SEKALI_API_THREADS = env.whole(
    "SEKALI_API_THREADS", 8, "Threads per API process. Each keeps a database connection.", least=1
)
if environment.SEKALI_MAX_WAITERS is None:
    SEKALI_MAX_WAITERS = SEKALI_API_THREADS // 2
SEKALI_BODY_TIMEOUT = env.seconds(
    "SEKALI_BODY_TIMEOUT", 15, "The proxy of `make up` disconnects a request that stalls this long."
)
SEKALI_KEEP_ALIVE = env.seconds(
    "SEKALI_KEEP_ALIVE",
    75,
    "How long an idle HTTP connection stays open. Exceed the proxy's limit (usually 60 "
    "seconds), or the proxy sends requests into closing connections.",
)
CORS_ALLOWED_ORIGINS = env.words(
    "CORS_ORIGINS", [], "Origins whose pages may call the API, such as https://shop.example.org."
)
CORS_URLS_REGEX = r"^/api/.*$"
CORS_HEADERS = env.words(
    "CORS_HEADERS",
    [],
    "Headers that browsers may send, besides those of the API and of common tools.",
)
CORS_ALLOW_HEADERS = [
    "accept",
    "authorization",
    "content-type",
    "idempotency-key",
    "if-match",
    "if-none-match",
    "prefer",
    "x-request-id",
    # Tracing and HTTP libraries add these by themselves.
    *("baggage", "sentry-trace", "traceparent", "tracestate", "b3", "newrelic", "uber-trace-id"),
    *("request-id", "request-context", "elastic-apm-traceparent"),
    *(f"x-b3-{name}" for name in ("traceid", "spanid", "parentspanid", "sampled", "flags")),
    *("cache-control", "pragma", "x-requested-with"),
    *(f"x-datadog-{name}" for name in ("trace-id", "parent-id", "origin", "sampling-priority")),
    *("x-datadog-tags", "x-datadog-sampled"),
    *CORS_HEADERS,
]
CORS_EXPOSE_HEADERS = [
    *("Location", "Retry-After", "ETag", "Idempotent-Replayed"),
    *("Preference-Applied", "X-Request-ID"),
]

REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": ["operations.http.authentication.BearerAuthentication"],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_SCHEMA_CLASS": "drf_spectacular.openapi.AutoSchema",
    "UNAUTHENTICATED_USER": None,
    "COERCE_DECIMAL_TO_STRING": True,
}
SPECTACULAR_SETTINGS = {
    "TITLE": "Sekali",
    "DESCRIPTION": (
        "Operations that happen once, for clients that may send them many times.\n\n"
        "To send an example, paste a token under **Authorize**. `make up` saves one as "
        "`USER_TOKEN` in `.local/run.env`, and `manage.py tokens issue USERNAME` issues others. "
        "The endpoints for operators need a token of a staff user, such as `demo-admin`. Change "
        "the `Idempotency-Key` for each new action, and take an `id` from an earlier response."
    ),
    "VERSION": "1",
    "SERVE_INCLUDE_SCHEMA": False,
    "SCHEMA_PATH_PREFIX": "/api/v1/",  # no part of the names that generated clients have
    # Requests have rules that answers need not keep.
    "COMPONENT_SPLIT_REQUEST": True,
    # What a PATCH may leave out is optional in its serializer.
    "COMPONENT_SPLIT_PATCH": False,
    "ENFORCE_NON_BLANK_FIELDS": True,
    "POSTPROCESSING_HOOKS": [
        "drf_spectacular.hooks.postprocess_schema_enums",
        "config.openapi_strictness.describe_strictness",
        "config.openapi_links.add_links",
        "config.openapi_examples.add_examples",
    ],
    "SWAGGER_UI_DIST": "SIDECAR",
    "SWAGGER_UI_FAVICON_HREF": "SIDECAR",
}

# --- Purchases and inventories -------------------------------------------------------

env.topic("Purchases and inventories")

SEKALI_PURCHASE_KEY_RETENTION = env.seconds(
    "SEKALI_PURCHASE_KEY_RETENTION",
    45 * 86400,
    "How long an ended purchase's idempotency key is kept.",
)
SEKALI_RECONCILE_INTERVAL = env.seconds(
    "SEKALI_RECONCILE_INTERVAL", 300, "Charges and purchases are compared this often."
)
#: Empty, for settings modules that extend this one.
CELERY_BEAT_SCHEDULE: dict[str, dict[str, object]] = {}
STOREFRONT = env.flag("STOREFRONT", False, "Serve the demo shop at /shop/. Needs the sandbox.")
STRIPE_API_KEY = env.secret("STRIPE_API_KEY", "Stripe's API key.")
STRIPE_API_BASE = env.url(
    "STRIPE_API_BASE",
    "",
    "A URL to use instead of Stripe's.",
    schemes=("http", "https"),
)
STRIPE_WEBHOOK_SECRETS = env.secret(
    "STRIPE_WEBHOOK_SECRETS",
    "The webhook's signing secrets, separated by commas.",
)
STRIPE_ISK_UGX_IN_HUNDREDTHS = env.flag(
    "STRIPE_ISK_UGX_IN_HUNDREDTHS", False, "Confirms that prices in ISK and UGX are in hundredths."
)
STRIPE_TIMEOUT = env.seconds(
    "STRIPE_TIMEOUT",
    15,
    "The timeout of a request to Stripe. Three requests must fit into the soft time limit.",
)
STRIPE_PURCHASE_RATE = env.text(
    "STRIPE_PURCHASE_RATE", "20/s", "The rate limit for purchases; 8/s suits Stripe's sandboxes."
)
STRIPE_KEY_LIFETIME = env.seconds(
    "STRIPE_KEY_LIFETIME", 86_400, "How long Stripe guarantees to remember an idempotency key."
)
SUPPLIER_URL = env.url(
    "SUPPLIER_URL",
    "",
    "The supplier of the inventories.",
    schemes=("http", "https"),
)
SUPPLIER_TIMEOUT = env.seconds("SUPPLIER_TIMEOUT", 10, "The timeout of requests to the supplier.")

# For SEKALI_NOTIFY.
MAILERS = {"default": {"OPTIONS": {"host": "localhost"}}}

# --- Flower --------------------------------------------------------------------------

env.topic("Flower")

FLOWER_BASIC_AUTH = env.secret(
    "FLOWER_BASIC_AUTH",
    "Logins as user:password, separated by commas. By default, a random login is printed.",
)
FLOWER_AUTH = env.text("FLOWER_AUTH", "", "The email addresses that may log in by OAuth.")
FLOWER_ADDRESS = env.text("FLOWER_ADDRESS", "localhost", "The address on which Flower listens.")

# --- Safety of what leaves the browser -----------------------------------------------

BEHIND_TLS = environment.BEHIND_TLS
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https") if BEHIND_TLS else None
SECURE_SSL_REDIRECT = BEHIND_TLS
SECURE_HSTS_SECONDS = 31_536_000 if BEHIND_TLS else 0
SECURE_HSTS_INCLUDE_SUBDOMAINS = BEHIND_TLS
SECURE_HSTS_PRELOAD = BEHIND_TLS
SESSION_COOKIE_SECURE = BEHIND_TLS
CSRF_COOKIE_SECURE = BEHIND_TLS
if BEHIND_TLS:
    # With this prefix a browser refuses cookies that another host of the domain has set.
    SESSION_COOKIE_NAME, CSRF_COOKIE_NAME = "__Host-sessionid", "__Host-csrftoken"
#: No other site can make a browser send them.
SESSION_COOKIE_SAMESITE = CSRF_COOKIE_SAMESITE = "Strict"
#: Every form has its token, so no script reads the cookie.
CSRF_COOKIE_HTTPONLY = True
CSRF_FAILURE_VIEW = "purchases.storefront.csrf_failure"
#: An operator logs in again after this time (seconds).
SESSION_COOKIE_AGE = 12 * 3600
#: The secrets of authenticator apps are shown once, by ``manage.py second_factor``.
OTP_ADMIN_HIDE_SENSITIVE_DATA = True
OTP_TOTP_ISSUER = "Sekali"
SECURE_CONTENT_TYPE_NOSNIFF = True
#: Addresses contain ids of operations and users: other sites get none of them.
SECURE_REFERRER_POLICY = "same-origin"
X_FRAME_OPTIONS = "DENY"
DEFAULT_EXCEPTION_REPORTER_FILTER = "config.debug_pages.RedactingFilter"

# --- Logs ----------------------------------------------------------------------------

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {
        "json": {"()": "operations.observability.logs.JSONFormatter"},
        "text": {"()": "operations.observability.logs.TextFormatter"},
        "colour": {"()": "operations.observability.logs.TextFormatter", "coloured": True},
    },
    "filters": {
        "repeated": {"()": "operations.observability.repeated_lines.RepeatedLines"},
        "exceptions": {
            "()": "django.utils.log.CallbackFilter",
            "callback": lambda record: bool(record.exc_info),
        },
    },
    "handlers": {
        "stderr": {
            "class": "logging.StreamHandler",
            "formatter": LOG_FORMAT,
            "filters": ["repeated"],
        }
    },
    "root": {"handlers": ["stderr"], "level": LOG_LEVEL},
    "loggers": {
        # Every answer has its line from the middleware. Only exceptions are new.
        "django.request": {"level": "ERROR", "filters": ["exceptions"]},
        "django.security.DisallowedHost": {"level": "CRITICAL"},
        "axes": {"level": "WARNING"},
        "gunicorn.error": {"handlers": [], "propagate": True},
        "httpx": {"level": "WARNING"},
        "stripe": {"level": "WARNING"},
    },
}
