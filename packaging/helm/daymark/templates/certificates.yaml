{{- $issuer := include "daymark.withoutNulls" (.Values.tls.certManager).issuerRef | fromJson }}
{{- if $issuer }}
{{- if not .Values.tls.enabled }}{{ fail "tls.certManager.issuerRef needs tls.enabled=true" }}{{ end }}
{{- $name := include "daymark.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-member
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  secretName: {{ include "daymark.memberSecret" . }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - "*.{{ include "daymark.domain" . }}"
    - "*.{{ include "daymark.replicaDomain" . }}"
    {{- range list $name (printf "%s-read" $name) }}
    - {{ . }}
    - {{ . }}.{{ $.Release.Namespace }}
    - {{ . }}.{{ $.Release.Namespace }}.svc
    - {{ . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    {{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  secretName: {{ include "daymark.clientSecret" . }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
  # The user, once users are enabled.
  commonName: root
{{- end }}
