apiVersion: 1
providers:
  - name: kvcore
    folder: kvcore
    type: file
    allowUiUpdates: false
    options:
      path: /config/dashboards
