# For clients: the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "daymark.name" . }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  selector: {{- include "daymark.selector" . | nindent 4 }}
    app.kubernetes.io/component: member
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each member its host name. Members have to find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "daymark.name" . }}-members
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "daymark.selector" . | nindent 4 }}
    app.kubernetes.io/component: member
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
