# Values of the chart for one site. All others: chart/values.yaml.
sites:
  www:
    hosts: [www.example.org]
    to: http://web.default.svc:80
