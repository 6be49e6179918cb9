apiVersion: v2
name: rotator
description: Rotates OpenRouter API keys on a schedule and publishes them to .env files or HashiCorp Vault
type: application
kubeVersion: ">=1.27.0-0"
# A release writes its version here, and its image into values.yaml.
version: 0.0.0
