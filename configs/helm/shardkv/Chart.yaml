apiVersion: v2
name: shardkv
description: A sharded, ordered, durable key-value cluster, with TLS, users and three replicas.
version: 0.11.0
appVersion: "0.11.0"
kubeVersion: ">=1.31.0-0"
