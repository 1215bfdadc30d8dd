apiVersion: v2
name: shardkv
description: A sharded, ordered, durable key-value cluster, with TLS, users and three replicas.
version: 0.12.0
appVersion: "0.12.0"
kubeVersion: ">=1.31.0-0"
