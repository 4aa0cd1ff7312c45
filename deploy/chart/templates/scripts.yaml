apiVersion: v1
kind: ConfigMap
metadata: {{- include "hsm.metadata" (list . "scripts") | nindent 2 }}
data: {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
