services:
  billing:
    image: billing
    env_file: /var/lib/rotator/secret/billing.env
