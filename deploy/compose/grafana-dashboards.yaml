apiVersion: 1
providers:
  - name: Mainstay
    type: file
    options:
      path: /etc/grafana/dashboards
