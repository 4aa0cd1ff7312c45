# Chart values for one site. See chart/values.yaml for all values.
sites:
  www:
    hosts: [www.example.org]
    to: http://web.default.svc:80
