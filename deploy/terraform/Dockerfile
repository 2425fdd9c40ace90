# The image of kvcore with the certificate authorities of Amazon RDS.
ARG IMAGE=kvcore:0.9.0
FROM ${IMAGE}
ADD --chmod=644 https://truststore.pki.rds.amazonaws.com/global/global-bundle.pem /etc/kvcore/rds.pem
