# Trust the CA of another trust domain.
type: MeshTrust
mesh: default
name: partner
spec:
  trustDomain: partner.example.com
  caBundles:
  - type: Pem
    pem:
      value: |
        -----BEGIN CERTIFICATE-----
        MIIBlDCCATmgAwIBAgIUdpHlemnaLF8yuPlfOtr+vynxU+IwCgYIKoZIzj0EAwIw
        HjEcMBoGA1UEAwwTcGFydG5lci5leGFtcGxlLmNvbTAgFw0yNjEyMjYwNjI5MTFa
        GA8yMTI2MTIwMjA2MjkxMVowHjEcMBoGA1UEAwwTcGFydG5lci5leGFtcGxlLmNv
        bTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABIyIpXumz4+9BoJVDIBIJKICpiFg
        YPcD6iMWsxVUq0HRAw9krYoBGCWkhKB0tF2jCGXVpgtpNsLCV37vR1F+nf6jUzBR
        MB0GA1UdDgQWBBRmTQOrKznJanMugGUDSD+hAnvAvjAfBgNVHSMEGDAWgBRmTQOr
        KznJanMugGUDSD+hAnvAvjAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA0kA
        MEYCIQCQ4o3iXuUqQwf27UCdTPp3ocHV1s0iOE7tOVewuylBbgIhAKaYa9I5/06B
        hTcnn1V3k/8KNr1NIVIN9fshq3cgS+wJ
        -----END CERTIFICATE-----
