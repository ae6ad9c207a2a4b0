# Three members on one network, each with its own volume: `docker compose up --build`.
# BASE_IMAGE can be any Debian image with Python 3.11 or later. Ports are published on loopback only, because a
# new cluster has no authentication. Set N1_PORT=2379 to expose n1 to other machines.

x-member: &member
  image: ${ESKER_IMAGE:-esker}
  build:
    context: .
    network: ${BUILD_NETWORK:-default}
    args:
      BASE_IMAGE: ${BASE_IMAGE:-python:3.14-slim}
  networks: [cluster]
  restart: unless-stopped
  stop_grace_period: 20s

x-environment: &environment
  ETCD_INITIAL_CLUSTER: n1=http://n1:2380,n2=http://n2:2380,n3=http://n3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: esker-compose
  ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL: ${PROGRESS_INTERVAL:-10m}

services:
  n1:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: n1
      ETCD_ADVERTISE_CLIENT_URLS: http://n1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://n1:2380
    volumes: ["n1:/var/lib/esker"]
    ports: ["${N1_PORT:-127.0.0.1:2379}:2379"]
  n2:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: n2
      ETCD_ADVERTISE_CLIENT_URLS: http://n2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://n2:2380
    volumes: ["n2:/var/lib/esker"]
    ports: ["${N2_PORT:-127.0.0.1:22379}:2379"]
  n3:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: n3
      ETCD_ADVERTISE_CLIENT_URLS: http://n3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://n3:2380
    volumes: ["n3:/var/lib/esker"]
    ports: ["${N3_PORT:-127.0.0.1:32379}:2379"]
  # Clients that check consistency while you pause, kill or disconnect members:
  # `docker compose --profile fault-injection up chaos`. They exit with 0 if every guarantee held.
  chaos:
    image: ${ESKER_IMAGE:-esker}-clients
    build:
      context: tests/docker
      dockerfile: clients.Dockerfile
      network: ${BUILD_NETWORK:-default}
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.14-slim}
        ESKER_IMAGE: ${ESKER_IMAGE:-esker}
    profiles: [fault-injection]
    depends_on: [n1, n2, n3]
    networks: [cluster]
    working_dir: /usr/src/esker
    entrypoint: [python, -m, tests.chaos.endpoints]
    command: [--seconds, "${CHAOS_SECONDS:-60}", n1=http://n1:2379, n2=http://n2:2379, n3=http://n3:2379]
    volumes: ["./tests:/usr/src/esker/tests:ro"]

volumes:
  n1:
  n2:
  n3:

networks:
  cluster:
