# A Mesh with a `provided` CA reads its certificate and key from Secrets:
#   conf: {cert: {secret: corporate-ca-cert}, key: {secret: corporate-ca-key}}
type: Secret
mesh: default
name: corporate-ca-key
data: cmVwbGFjZSBtZQ== # Replace with the output of `base64 -w0 ca-key.pem`.
