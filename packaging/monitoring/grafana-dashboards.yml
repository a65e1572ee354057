# Makes Grafana load the dashboards. Copy it to /etc/grafana/provisioning/dashboards/.
apiVersion: 1
providers:
  - name: Optimus
    folder: Optimus
    type: file
    options: { path: /etc/grafana/dashboards/optimus }
