endpoint=http://127.0.0.1:4599

call() {
    curl -sSf --aws-sigv4 aws:amz:us-east-1:kms -u test:test -H "x-amz-target: TrentService.$1" \
        -H 'content-type: application/x-amz-json-1.1' -d "$2" $endpoint/
}

arns() { grep -o 'arn:[^"]*'; }

prepare() {
    printf '[default]\naws_access_key_id = test\naws_secret_access_key = test\n' >/etc/aws
    chmod 600 /etc/aws
    # moto loads its KMS at the first request, which takes long on a busy machine.
    call ListKeys '{}'
}

set_up() {
    "$@" --device aws-kms:us-east-1 --device-env AWS_SHARED_CREDENTIALS_FILE=/etc/aws \
        --device-env AWS_ENDPOINT_URL=$endpoint --device-env AWS_EC2_METADATA_DISABLED=true
}

generate() { call CreateKey '{"KeySpec": "ECC_NIST_P256", "KeyUsage": "SIGN_VERIFY"}' | arns; }

count() {
    for arn in $(call ListKeys '{}' | arns); do
        call DescribeKey "{\"KeyId\": \"$arn\"}"
        echo
    done | grep -c '"KeyState": *"Enabled"'
}
