sites: {www: {acme: true, settings: {hsts: max-age=60}}}
acme: {claim: shared}
engine: {store: volume}
proxy:
  settings:
    acme:
      terms-agreed: true
      directory: https://10.77.0.1:14000/dir
      ca: /etc/hsm/authority
      retry: 3s
    route:
      - {site: www.example.org, path: /old/, to: "redirect:https://old.example.org/"}
