apiVersion: v2
name: daymark
description: A replicated key-value store that serves etcd's v3 API
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value, raft]
