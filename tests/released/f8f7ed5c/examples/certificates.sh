#!/bin/sh
# Creates an authority, and a folder for --certificates for each site that is named as an argument.
# It requires OpenSSL 3. Copy the folders to the sites securely, and keep ca.key secret.
set -e
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
$new -days 3650 -subj "/CN=sites" -keyout ca.key -out ca.pem
for site in "$@"; do
    mkdir "$site" && cp ca.pem "$site"
    $new -days 365 -CA ca.pem -CAkey ca.key -subj "/CN=$site" \
        -addext "basicConstraints=critical,CA:FALSE" \
        -addext "subjectAltName=URI:ccl-jax://sites/$site" \
        -keyout "$site/key.pem" -out "$site/cert.pem"
done
