# `helm test`: queries every shard, which fails when one of them has no leader.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "isobar.fullname" . }}-test
  labels:
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    {{- include "isobar.selectorOf" (list . "hook") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  {{- $url := printf "http://%s:%v%s" (include "isobar.queries" .) .Values.service.port (include "isobar.prefix" .) }}
  {{- include "isobar.commands" (list . (dict "query" (list "query" "instant" $url "up"))) | nindent 2 }}
