# A machine with systemd. INSTALL has the commands that install esker on it.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
COPY . /usr/src/esker
WORKDIR /usr/src/esker
ARG INSTALL
RUN set -e; eval "$INSTALL"
# The engine mounts the control groups read-only, and systemd has to create its own. On a real machine,
# it also makes /run a shared mount, without which a service does not get its credentials.
CMD ["sh", "-c", "mount -o remount,rw /sys/fs/cgroup; mount --make-shared /run; exec /lib/systemd/systemd"]
