# A Kubernetes node, and the images of its control plane. The context holds Kubernetes' programs.
ARG BASE_IMAGE

FROM ${BASE_IMAGE} AS node
RUN apt-get update && apt-get install --yes --no-install-recommends \
    conntrack containerd containernetworking-plugins curl iproute2 iptables procps runc
COPY coredns kube-proxy kubeadm kubectl kubelet /usr/local/bin/

# A sandbox's first process only has to wait.
FROM ${BASE_IMAGE} AS busybox
RUN apt-get update && apt-get install --yes --no-install-recommends busybox-static

FROM scratch AS pause
COPY --from=busybox /bin/busybox /sleep
ENTRYPOINT ["/sleep", "2147483647"]

# One image has all programs of the control plane. They need the dynamic loader.
FROM scratch AS control-plane
COPY --from=busybox /lib64/ld-linux-x86-64.so.2 /lib64/
COPY kube-apiserver kube-controller-manager kube-scheduler /usr/local/bin/

FROM scratch AS etcd
COPY etcd etcdctl etcdutl /usr/local/bin/
