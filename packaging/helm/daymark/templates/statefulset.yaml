{{- $name := include "daymark.name" . }}
{{- $scheme := include "daymark.scheme" . }}
{{- $host := printf "$(ETCD_NAME).%s" (include "daymark.domain" .) }}
# These matter only to a member with an empty volume. They are not in the pods, so that scaling restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-first-start
  labels: {{- include "daymark.labels" . | nindent 4 }}
data:
  ETCD_INITIAL_CLUSTER: {{ include "daymark.initialCluster" . | quote }}
  ETCD_INITIAL_CLUSTER_STATE: {{ .Values.clusterState }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ if include "daymark.restoring" . }}0{{ else }}{{ int .Values.replicas }}{{ end }}
  # No member is ready without a majority, so they have to start together. Updates still go one by one.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "daymark.selector" . | nindent 6 }}
      app.kubernetes.io/component: member
  template:
    metadata:
      labels: {{- include "daymark.selector" . | nindent 8 }}
        app.kubernetes.io/component: member
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "daymark.pod" . | nindent 6 }}
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      {{- $members := set (include "daymark.selector" . | fromYaml) "app.kubernetes.io/component" "member" }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $members) }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      containers:
        - name: daymark
          {{- include "daymark.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          envFrom:
            - configMapRef: {name: {{ $name }}-first-start}
          env:
            - {name: ETCD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD_DATA_DIR, value: "/var/lib/daymark/{{ .Values.storage.directory }}"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
            - {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://{{ $host }}:2379"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $scheme }}://{{ $host }}:2380"}
            # For `kubectl exec POD -- daymark status`.
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://{{ $host }}:2379"}
            {{- if .Values.tls.enabled }}
            {{- include "daymark.clientTlsVariables" . | nindent 12 }}
            {{- range list "ETCD" "ETCD_PEER" }}
            - {name: {{ . }}_CERT_FILE, value: /etc/daymark/member/tls.crt}
            - {name: {{ . }}_KEY_FILE, value: /etc/daymark/member/tls.key}
            - {name: {{ . }}_TRUSTED_CA_FILE, value: /etc/daymark/member/ca.crt}
            - {name: {{ . }}_CLIENT_CERT_AUTH, value: "true"}
            {{- end }}
            # DNS learns the address of a new pod late. So a member is known by a name that only the members'
            # certificate has, and a client of the same authority cannot pose as one.
            - {name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
            - {name: ETCD_PEER_CERT_ALLOWED_HOSTNAME, value: "{{ $name }}-0.{{ include "daymark.domain" . }}"}
            {{- end }}
            {{- range $variable, $value := .Values.settings }}
            - {name: {{ $variable }}, value: {{ quote $value }}}
            {{- end }}
          # An hour, because a member may have to apply a long log, or wait for the others.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          # /livez does not depend on a leader: a restart would not bring a quorum back.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/daymark}
            {{- if .Values.tls.enabled }}
            - {name: member-tls, mountPath: /etc/daymark/member, readOnly: true}
            - {name: client-tls, mountPath: /etc/daymark/client, readOnly: true}
      volumes:
        - {name: member-tls, secret: {secretName: {{ include "daymark.memberSecret" . }}}}
        - {name: client-tls, secret: {secretName: {{ include "daymark.clientSecret" . }}}}
            {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
{{- if ge (int .Values.replicas) 3 }}
---
# With fewer members no pod can go without the quorum, and a budget would only keep nodes from being drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $members }}
{{- end }}
