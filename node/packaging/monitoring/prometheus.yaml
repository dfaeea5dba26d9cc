# A Prometheus configuration for one cluster. Add a job for each further cluster.
global:
  scrape_interval: 15s
  evaluation_interval: 15s # the rules need an interval below five minutes

rule_files: [alerts.yaml]

scrape_configs:
  # Keep "quorate" in the name, so that the rules also notice nodes that have never responded.
  - job_name: quorate
    # List the `http` address of every node, and not a load balancer. No token is needed.
    # Without TLS, a host name must be in the node's `http_allowed_hosts`.
    static_configs:
      - targets: ["10.0.0.1:8400", "10.0.0.2:8400", "10.0.0.3:8400"]
    # To scrape over TLS:
    # scheme: https
    # tls_config: { ca_file: ca.pem }
    # To see each bucket, scrape over TLS with a token from `quorate tls token --role read`:
    # authorization: { credentials_file: quorate.token }
