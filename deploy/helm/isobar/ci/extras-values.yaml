# Additions to the pods, and scheduling for each workload.
image: {digest: "sha256:0000000000000000000000000000000000000000000000000000000000000000"}
serviceAccount: {annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/isobar"}}
extraEnv: [{name: NO_PROXY, value: .svc}]
extraVolumes: [{name: ca, secret: {secretName: internal-ca}}]
extraVolumeMounts: [{name: ca, mountPath: /etc/internal-ca}]
extraContainers: [{name: log-shipper, image: registry.example.org/log-shipper}]
commonLabels: {team: observability}
nodeSelector: {pool: general}
service: {type: LoadBalancer, loadBalancerSourceRanges: [10.0.0.0/8], aliases: [{name: alertmanager, port: 9093, portName: web, access: internal}]}
storage:
  nodeSelector: {pool: nvme}
  # For hostPath volumes, which ignore fsGroup.
  initContainers:
  - name: chown
    image: busybox
    command: [chown, "65532:65532", /data]
    securityContext: {runAsNonRoot: false, runAsUser: 0}
    volumeMounts: [{name: data, mountPath: /data}]
scrapers: {enabled: true}
hooks: {podLabels: {sidecar.istio.io/inject: "false"}}
retention: {time: 0}
