# A try-out on one machine, without an account: a real Vault in development mode, a simulated OpenRouter, and
# rotator with a policy of minutes. Nothing is kept, and nothing here is for production.
#
#   docker compose -f deploy/compose/compose.yaml up --build
#   docker compose -f deploy/compose/compose.yaml exec rotator rotator status
name: rotator-try-out

services:
  vault:
    image: docker.io/hashicorp/vault:1.21.4
    command: server -dev
    environment:
      VAULT_DEV_ROOT_TOKEN_ID: try-out
      VAULT_DEV_LISTEN_ADDRESS: 127.0.0.1:8200
      VAULT_ADDR: http://127.0.0.1:8200
      SKIP_SETCAP: "1"
    # All three share one network: Vault and the simulated OpenRouter listen on the loopback address only.
    ports:
      - 127.0.0.1:9464:9464
    healthcheck:
      test: ["CMD", "vault", "status"]
      interval: 2s
      timeout: 5s
      retries: 30

  openrouter:
    image: localhost/openrouter-rotator-sandbox
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
      target: sandbox
    command: --no-vault --openrouter-port 8081 --management-key try-out
    network_mode: service:vault
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges"]
    stop_grace_period: 1s
    depends_on:
      - vault

  rotator:
    image: localhost/openrouter-rotator
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    network_mode: service:vault
    environment:
      MANAGEMENT_KEY: try-out
      VAULT_TOKEN: try-out
    volumes:
      - .:/etc/rotator:ro
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges"]
    stop_grace_period: 60s
    depends_on:
      vault:
        condition: service_healthy
      openrouter:
        condition: service_started
