apiVersion: v2
name: casty
description: The members, workers and web servers of a Casty application
type: application
version: 2.1.0
kubeVersion: ">=1.30.0-0"
