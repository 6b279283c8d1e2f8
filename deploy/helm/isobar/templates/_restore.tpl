{{/* The init container that restores a storage pod's part of a backup: (list $ values), with the values of the storage pods. */}}
{{- define "isobar.restoreContainer" -}}
{{- $root := first . }}
{{- $own := last . }}
{{- $restore := $root.Values.restore }}
{{- $cold := $root.Values.coldStorage | default dict }}
{{- $uploads := and $cold.objstoreSecret $cold.enabled }}
{{- if or (lt (int $restore.parts) 1) (gt (int $restore.parts) (int $root.Values.replicas)) }}
{{- fail "restore.parts must be the number of storage pods to restore into, from 1 to replicas; remove restore.backup once the restore is complete" }}
{{- end -}}
name: restore
image: {{ include "isobar.image" $root | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
args:
- tsdb
- restore
- --storage.tsdb.path=/var/lib/isobar/data
- {{ printf "--objstore.config-file=/etc/isobar/restore/%s" $restore.objstoreKey | quote }}
- {{ printf "--backup=%s" $restore.backup | quote }}
- --pod=$(POD_NAME)
- --pods={{ int $restore.parts }}
- --cluster.statefulset={{ $root.Release.Namespace }}/{{ include "isobar.fullname" $root }}
- {{ printf "--restore-id=%s" ($restore.id | default (printf "%s/%s" $root.Release.Namespace $root.Release.Name)) | quote }}
{{- if $uploads }}
- {{ printf "--cold-storage.objstore.config-file=/etc/isobar/cold-storage/%s" $cold.objstoreKey | quote }}
- --cold-storage.after={{ $cold.after }}
{{- end }}
{{- if $restore.drill }}
- --drill
{{- else }}
- --background
{{- end }}
{{- if $restore.skipCorrupt }}
- --skip-corrupt
{{- end }}
env:
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- with $own.extraEnv }}{{ toYaml . | nindent 0 }}{{ end }}
{{- with $own.extraEnvFrom }}
envFrom: {{ toJson . }}
{{- end }}
{{- with $own.resources }}
resources: {{ toJson . }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
- {name: data, mountPath: /var/lib/isobar}
- {name: restore, mountPath: /etc/isobar/restore, readOnly: true}
{{- if $uploads }}
- {name: cold-storage, mountPath: /etc/isobar/cold-storage, readOnly: true}
{{- end }}
{{- if $root.Values.filesSecret }}
- {name: secrets, mountPath: /etc/isobar/secrets, readOnly: true}
{{- end }}
{{- with $own.extraVolumeMounts }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}
