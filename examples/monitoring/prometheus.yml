# Lets Prometheus read the metrics of all nodes.
#
# `flockwork token create prometheus --role read` prints a token. Write the part before the @ into the file `token`
# beside this one. The token expires after 90 days: renew it in time, or create it with a longer `--for`.
scrape_configs:
  - job_name: flockwork
    scheme: https
    tls_config:
      insecure_skip_verify: true # each node has a certificate of its own
    authorization:
      credentials_file: token
    static_configs:
      - targets: [a.example:7070, b.example:7070, c.example:7070]

rule_files: [alerts.yml]
