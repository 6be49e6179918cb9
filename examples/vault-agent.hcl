# Runs a service with the key in its environment, and restarts it when Vault has a new one:
#
#   vault agent -config=vault-agent.hcl
#
# The service is down during each restart. vault-agent-file.hcl needs no restart.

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
  static_secret_render_interval = "30s" # after a leaked key is revoked, requests fail until the next poll
}

env_template "OPENROUTER_API_KEY" {
  contents             = "{{ with secret \"secret/data/apps/billing\" }}{{ .Data.data.OPENROUTER_API_KEY }}{{ end }}"
  error_on_missing_key = true
}

exec {
  command                   = ["/opt/billing/bin/serve"]
  restart_on_secret_changes = "always"
  restart_stop_signal       = "SIGTERM"
}
