global:
  # Short enough to watch the effect of an experiment. Keep `timeInterval` in grafana-datasource.yaml the same.
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: mainstay
    static_configs:
      - targets: ["m1:2381", "m2:2381", "m3:2381"]
