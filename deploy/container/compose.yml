# The whole platform on one machine: deploy/README.md tells how to start it. The passwords are in .env,
# all other settings of the platform in settings.env.
# With RabbitMQ: BROKER_URL=amqp://sekali:PASSWORD@rabbitmq// docker compose --profile rabbitmq up
name: sekali

x-platform: &platform
  image: ${SEKALI_IMAGE:-sekali}
  read_only: true
  tmpfs: [/tmp]
  init: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  env_file: [{path: settings.env, required: false}]
  environment: &environment
    SECRET_KEY: ${SECRET_KEY:?see deploy/README.md}
    DATABASE_URL: postgresql://sekali:${DATABASE_PASSWORD:?see deploy/README.md}@postgres/sekali
    BROKER_URL: ${BROKER_URL:-redis://:${VALKEY_PASSWORD:?see deploy/README.md}@broker/0}
    LOCKS_URL: redis://:${VALKEY_PASSWORD}@broker/1
    CACHE_URL: redis://:${VALKEY_PASSWORD}@cache/0
    # The network between these containers does not leave the machine.
    PRIVATE_HOSTS: postgres,broker,cache,rabbitmq
    METRICS_TOKEN: ${METRICS_TOKEN:?see deploy/README.md}
    FLOWER_BASIC_AUTH: admin:${FLOWER_PASSWORD:?see deploy/README.md}
  depends_on:
    migrate: {condition: service_completed_successfully}
    broker: {condition: service_healthy}
    cache: {condition: service_healthy}
    # Only with its profile.
    rabbitmq: {condition: service_healthy, required: false}

services:
  migrate:
    <<: *platform
    command: [migrate]
    restart: "no"
    environment:
      <<: *environment
      DATABASE_URL: postgresql://postgres:${POSTGRES_PASSWORD:?see deploy/README.md}@postgres/sekali
      RUNTIME_ROLE: sekali
    depends_on:
      postgres: {condition: service_healthy}

  api:
    <<: *platform
    command: [api, --processes, "2"]
    # Longer than SEKALI_SHUTDOWN_GRACE.
    stop_grace_period: 15s
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://localhost:8000/healthz', timeout=4)"]
      interval: 10s
      timeout: 5s
      start_period: 20s

  # Keeps slow clients away from the API's threads.
  proxy:
    image: docker.io/library/nginx:1.28
    restart: unless-stopped
    ports: ["127.0.0.1:8000:8000"]
    volumes:
      - ./proxy.conf:/etc/nginx/conf.d/default.conf:ro
      - ../proxy/sekali-api.conf:/etc/nginx/sekali-api.conf:ro
    depends_on:
      # nginx looks up the API's address only when it starts.
      api: {condition: service_started, restart: true}

  worker:
    <<: *platform
    command: [worker, --concurrency, "4"]
    # Longer than the longest time limit, since Celery lets running calls end.
    stop_grace_period: 120s
    healthcheck: &alive
      test: [CMD-SHELL, 'test "$$(find "$$SEKALI_ALIVE_PATH" -mmin -2)"']
      interval: 30s
      timeout: 5s
      start_period: 30s

  restocking:
    <<: *platform
    command: [restocking]
    # Longer than SUPPLIER_TIMEOUT, since Celery lets running tasks end.
    stop_grace_period: 20s
    healthcheck: *alive

  dispatcher:
    <<: *platform
    command: [dispatcher]
    stop_grace_period: 10s
    healthcheck:
      <<: *alive
      # A round may take long.
      test: [CMD-SHELL, 'test "$$(find "$$SEKALI_ALIVE_PATH" -mmin -5)"']

  exporter:
    <<: *platform
    command: [exporter]
    stop_grace_period: 10s
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://localhost:9808/healthz', timeout=4)"]
      interval: 30s
      timeout: 5s
      start_period: 20s

  flower:
    <<: *platform
    command: [flower]
    ports: ["127.0.0.1:5555:5555"]
    stop_grace_period: 10s
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://localhost:5555/healthcheck', timeout=4)"]
      interval: 30s
      timeout: 5s
      start_period: 20s

  postgres:
    image: docker.io/library/postgres:18
    restart: unless-stopped
    shm_size: 256m
    environment:
      POSTGRES_DB: sekali
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD}
      # For the role of the platform.
      DATABASE_PASSWORD: ${DATABASE_PASSWORD}
    volumes:
      - postgres:/var/lib/postgresql
      - ./create-role.sh:/docker-entrypoint-initdb.d/create-role.sh:ro
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, pg_isready, --host=localhost, --username=postgres, --dbname=sekali]
      interval: 5s
      start_period: 30s

  # Messages and leases: nothing is evicted, and a crash loses at most one second.
  broker: &valkey
    image: docker.io/valkey/valkey:9
    restart: unless-stopped
    environment: {VALKEYCLI_AUTH: "${VALKEY_PASSWORD}"}
    command: [valkey-server, --requirepass, "${VALKEY_PASSWORD}", --appendonly, "yes", --save, "", --maxmemory-policy, noeviction]
    volumes: ["broker:/data"]
    healthcheck:
      test: [CMD, valkey-cli, ping]
      interval: 5s

  # Values that can be loaded again.
  cache:
    <<: *valkey
    command: [valkey-server, --requirepass, "${VALKEY_PASSWORD}", --appendonly, "no", --save, "", --maxmemory, 256mb, --maxmemory-policy, allkeys-lru]
    volumes: []

  rabbitmq:
    image: docker.io/library/rabbitmq:4
    profiles: [rabbitmq]
    hostname: rabbitmq
    restart: unless-stopped
    environment:
      RABBITMQ_DEFAULT_USER: sekali
      RABBITMQ_DEFAULT_PASS: ${VALKEY_PASSWORD}
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, -q, ping]
      interval: 30s

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../operations/operators/diagnostics/monitoring/rules.yml:/etc/prometheus/rules.yml:ro
      - prometheus:/prometheus
    secrets: [metrics_token]

  alertmanager:
    image: docker.io/prom/alertmanager:v0.28.1
    restart: unless-stopped
    ports: ["127.0.0.1:9093:9093"]
    volumes:
      - ./alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro
      - alertmanager:/alertmanager

  grafana:
    image: docker.io/grafana/grafana:12.2.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${FLOWER_PASSWORD}
    volumes:
      - ./grafana/source.yml:/etc/grafana/provisioning/datasources/sekali.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/sekali.yml:ro
      - ../../operations/operators/diagnostics/monitoring:/var/lib/grafana/dashboards:ro
      - grafana:/var/lib/grafana

volumes: {postgres: , broker: , rabbitmq: , prometheus: , alertmanager: , grafana: }

secrets:
  metrics_token: {environment: METRICS_TOKEN}
