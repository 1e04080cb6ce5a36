apiVersion: v2
name: ftray
description: An ftray cluster with replicated heads and autoscaled nodes
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.27.0-0"
