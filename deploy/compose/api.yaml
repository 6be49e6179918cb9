# Switches the try-out in compose.yaml to customers and their API. API_TOKEN_FILE is a file with the token.
# Compose mounts that file with its owner and mode, so user 10001 must be able to read it.
#
#   docker compose -f deploy/compose/compose.yaml -f deploy/compose/api.yaml up --build
services:
  rotator:
    environment:
      ROTATOR_CONFIG: /etc/rotator/api.toml
    secrets:
      - http-api-token

secrets:
  http-api-token:
    file: ${API_TOKEN_FILE:?set it to the absolute path of a file with the output of `openssl rand -hex 32`}
