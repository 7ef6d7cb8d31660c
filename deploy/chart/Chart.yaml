apiVersion: v2
name: higuma
description: A multi-zone service mesh control plane that needs no database
type: application
version: 0.1.0
appVersion: 0.1.0
# Native sidecars.
kubeVersion: ">=1.29.0-0"
