{{/* Short enough for the suffixes, and for the label that a StatefulSet gives its pods. */}}
{{- define "daymark.name" -}}
{{- ternary .Release.Name (printf "%s-daymark" .Release.Name) (contains "daymark" .Release.Name) | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{- define "daymark.selector" -}}
app.kubernetes.io/name: daymark
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "daymark.labels" -}}
{{ include "daymark.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "daymark.scheme" -}}{{ ternary "https" "http" .Values.tls.enabled }}{{- end -}}

{{/* A member's host is its pod's name, a dot, and this. */}}
{{- define "daymark.domain" -}}
{{ include "daymark.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "daymark.initialCluster" -}}
{{- range $index := until (int .Values.replicas) -}}
{{- $pod := printf "%s-%d" (include "daymark.name" $) $index -}}
{{ if $index }},{{ end }}{{ $pod }}={{ include "daymark.scheme" $ }}://{{ $pod }}.{{ include "daymark.domain" $ }}:2380
{{- end -}}
{{- end -}}

{{- define "daymark.endpoints" -}}
{{- range $index := until (int .Values.replicas) -}}
{{ if $index }},{{ end }}{{ include "daymark.scheme" $ }}://{{ include "daymark.name" $ }}-{{ $index }}.{{ include "daymark.domain" $ }}:2379
{{- end -}}
{{- end -}}

{{- define "daymark.memberSecret" -}}
{{ .Values.tls.memberSecret | default (printf "%s-member-tls" (include "daymark.name" .)) }}
{{- end -}}

{{- define "daymark.clientSecret" -}}
{{ .Values.tls.clientSecret | default (printf "%s-client-tls" (include "daymark.name" .)) }}
{{- end -}}

{{- define "daymark.clientTlsVariables" -}}
- {name: ETCDCTL_CACERT, value: /etc/daymark/client/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/daymark/client/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/daymark/client/tls.key}
{{- end -}}

{{- define "daymark.backupPlace" -}}{{ .Values.backup.to | default "/var/backups/daymark/backups" }}{{- end -}}

{{/* Not empty during a restore. */}}
{{- define "daymark.restoring" -}}{{ .Values.restore.time }}{{ .Values.restore.revision }}{{- end -}}

{{/* What all pods have in common. */}}
{{- define "daymark.pod" -}}
automountServiceAccountToken: false
# A service named etcd would bring variables that begin with ETCD_.
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
serviceAccountName: {{ quote .Values.serviceAccountName }}
{{- end -}}

{{/* What all containers have in common. */}}
{{- define "daymark.container" -}}
{{- $repository := required "set image.repository to where you have pushed the image" .Values.image.repository -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}
