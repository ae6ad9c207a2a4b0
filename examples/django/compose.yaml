# A Django site, its worker and a member: `docker compose up --build`. Then place an order with
# `curl -d item=book 127.0.0.1:8000/orders`, and see it shipped with `curl 127.0.0.1:8000/orders`.

x-site: &site
  image: ${SITE_IMAGE:-esker-shop}
  build:
    context: ../..
    dockerfile: examples/django/Dockerfile
    network: ${BUILD_NETWORK:-default}
    args:
      BASE_IMAGE: ${BASE_IMAGE:-python:3.14-slim}
  environment:
    ESKER_ENDPOINTS: member:2379
    SECRET_KEY: ${SECRET_KEY:-only for trying it out}
  # SQLite keeps the example short. With PostgreSQL, only DATABASES changes.
  volumes: ["database:/var/lib/shop"]

services:
  # It has no authentication, so its port is not published.
  member:
    image: ${ESKER_IMAGE:-esker}
    build:
      context: ../..
      network: ${BUILD_NETWORK:-default}
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.14-slim}
        ESKER_COMPILE: ${ESKER_COMPILE:-pgo}
    volumes: ["member:/var/lib/esker"]
    restart: unless-stopped

  migrate:
    <<: *site
    command: [django-admin, migrate]

  # Neither the site nor the worker needs the member in order to start.
  site:
    <<: *site
    command: [gunicorn, "--bind=0.0.0.0:8000", shop.web]
    ports: ["${SITE_PORT:-127.0.0.1:8000}:8000"]
    depends_on: &migrated
      migrate: { condition: service_completed_successfully }
    restart: unless-stopped

  worker:
    <<: *site
    command: [django-admin, esker_worker, --health-file=/tmp/healthy]
    depends_on: *migrated
    healthcheck:
      test: [CMD-SHELL, "find /tmp/healthy -newermt '-20 seconds' | grep -q ."]
      interval: 5s
      start_period: 30s
    stop_grace_period: 30s # Longer than --drain.
    restart: unless-stopped

volumes:
  database:
  member:
