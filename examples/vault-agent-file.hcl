# Keeps the current key in a file, for an application that reads the file for each request. The
# application is never restarted. `rotator docs applications` has a recipe for each common client.
#
#   vault agent -config=vault-agent-file.hcl
#
# /run is empty after a reboot, so run the agent as a service that starts before the application.
# systemd/billing-agent.service is such a service.
#
# The agent logs in with the application's own AppRole (`rotator docs applications choose-a-method`).
# The agent renews its token, but not its secret ID. While Vault is unavailable or rejects the login,
# the file keeps the last key.

vault {
  address = "https://vault.example.com:8200"
}

auto_auth {
  method "approle" {
    config = {
      role_id_file_path                   = "/etc/billing/role-id"
      secret_id_file_path                 = "/etc/billing/secret-id"
      remove_secret_id_file_after_reading = false
    }
  }
}

template_config {
  static_secret_render_interval = "5s" # after a leaked key is revoked, requests fail until the next poll
}

template {
  destination          = "/run/billing/openrouter.env"
  perms                = "0600"
  backup               = false
  contents             = "OPENROUTER_API_KEY={{ with secret \"secret/data/apps/billing\" }}{{ .Data.data.OPENROUTER_API_KEY }}{{ end }}\n"
  error_on_missing_key = true
}
