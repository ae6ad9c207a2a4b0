apiVersion: v2
name: esker
description: A replicated key-value store with etcd's v3 API, whose members repair themselves
version: 0.5.0-dev0
kubeVersion: ">=1.25.0-0"
