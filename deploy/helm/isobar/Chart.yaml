apiVersion: v2
name: isobar
description: A highly available metrics cluster, compatible with Prometheus
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
keywords: [metrics, monitoring, prometheus, promql]
