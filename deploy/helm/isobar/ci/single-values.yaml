# One node to try it, in plain text.
replicas: 1
cluster: {tls: {enabled: false}}
persistence: {size: 10Gi}
resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 2Gi}}
networkPolicy: {enabled: false}
podDisruptionBudget: {enabled: false}
