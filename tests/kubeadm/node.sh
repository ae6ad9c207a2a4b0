#!/usr/bin/env bash
# The first process of a node's container. It does what systemd would: it runs containerd, and the
# kubelet once kubeadm has configured it. Usage: node.sh NUMBER
set -eu
number=$1

# Only the container's own cgroups and network settings become writable.
awk '$3 ~ /^cgroup2?$/ {print $2}' /proc/mounts | xargs -n 1 mount -o remount,bind,rw
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
mount --make-rshared /
echo 1 >/proc/sys/net/ipv4/ip_forward

# The kubelet insists on these kernel-wide settings. It must not change the host's, so it sees files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
ln -sf /dev/null /dev/kmsg

# Otherwise each lookup of a node's name would wait for a name server that does not exist.
for each in 1 2 3; do echo "10.88.0.$each node$each"; done >>/etc/hosts
echo "nameserver 127.0.0.1" >/etc/resolv.conf

mkdir -p /etc/containerd /etc/cni/net.d
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "kubeadm.test/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": {"type": "host-local",
 "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
containerd >/var/log/containerd.log 2>&1 &

while true; do
    if [ -f /var/lib/kubelet/config.yaml ] && [ -f /var/lib/kubelet/kubeadm-flags.env ]; then
        # shellcheck source=/dev/null
        . /var/lib/kubelet/kubeadm-flags.env
        # shellcheck disable=SC2086
        kubelet $KUBELET_KUBEADM_ARGS --config /var/lib/kubelet/config.yaml \
            --kubeconfig /etc/kubernetes/kubelet.conf \
            --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf \
            >>/var/log/kubelet.log 2>&1 || true
    fi
    sleep 1
done
