apiVersion: v2
name: hsm-proxy
description: A reverse proxy that terminates TLS without holding a private key, and its HSM engines
type: application
version: 0.9.0
appVersion: "0.9.0"
# The proxy's image has no shell, so its preStop hook needs the built-in `sleep` action.
kubeVersion: ">=1.30.0-0"
