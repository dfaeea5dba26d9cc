apiVersion: v2
name: quorate
description: A leaderless key-value store
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.25.0-0"
