# Values for the test of certificates.
gateway:
  secrets: import
  proxy:
    settings:
      acme:
        terms-agreed: true
        directory: https://10.77.0.1:14000/dir
        ca: /etc/hsm/authority
        retry: 3s
