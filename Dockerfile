# One esker member. BASE_IMAGE can be any Debian image with Python 3.11 or later, venv and ca-certificates.
# `--target kubeadm` builds the variant that takes the place of kubeadm's etcd image.
ARG BASE_IMAGE=python:3.14-slim

FROM ${BASE_IMAGE} AS packages
# ESKER_COMPILE=1 builds in a third of the time, but a member then uses a tenth more CPU time.
ARG ESKER_COMPILE=pgo
# Debian's own Python has its headers in a separate package.
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev \
    $([ "$(command -v python3)" != /usr/bin/python3 ] || echo python3-dev)
WORKDIR /usr/src/esker
COPY pyproject.toml setup.py constraints.txt README.md LICENSE ./
COPY build-backend build-backend
COPY esker esker
COPY raft raft
COPY mvcc mvcc
COPY node node
RUN python3 -m venv /opt/build \
    && /opt/build/bin/pip wheel --no-deps --wheel-dir /wheel .
# Some of the dependencies' extensions are nine tenths debugging information.
RUN python3 -m venv /opt/esker \
    && /opt/esker/bin/pip install --no-cache-dir -c constraints.txt "$(echo /wheel/*.whl)[s3]" \
    && /opt/esker/bin/pip uninstall --yes setuptools pip \
    && find /opt/esker -name '*.so' -size +1M -exec strip --strip-debug {} +

FROM ${BASE_IMAGE} AS build
COPY --from=packages /opt/esker /opt/esker
RUN groupadd --gid 2379 esker \
    && useradd --uid 2379 --gid esker --home-dir /var/lib/esker esker
COPY cluster-configs/image-files.sh /usr/src/
RUN sh /usr/src/image-files.sh /image

FROM scratch AS files
COPY --from=build /image /
ENV PATH=/opt/esker/bin:/usr/local/bin:/usr/bin:/bin

# Like etcd's image, it runs as root and sets no flag: kubeadm's directories and keys belong to root.
FROM files AS kubeadm
EXPOSE 2379 2380
CMD ["etcd"]

FROM files
RUN chown esker:esker /var/lib/esker
USER esker
WORKDIR /var/lib/esker
ENV ETCD_DATA_DIR=/var/lib/esker/data \
    ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379 \
    ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
VOLUME /var/lib/esker
EXPOSE 2379 2380

HEALTHCHECK --interval=5s --timeout=5s --start-period=15s --retries=3 \
    CMD ["eskerctl", "--endpoints", "127.0.0.1:2379", "endpoint", "health"]
ENTRYPOINT ["esker"]
