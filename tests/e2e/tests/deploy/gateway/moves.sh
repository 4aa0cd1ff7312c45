# A step of gateway_adoption.rs, with one listener FROM-TO for each ordered pair of sources. Each
# has two names, which the Gateway's `acme` listener without a hostname matches too.

sources='secret issuer acme cluster'
pairs=$(for from in $sources; do for to in $sources; do
    [ "$from" = "$to" ] || echo "$from-$to"
done; done)

# names_of PAIR...
names_of() {
    for each; do printf '%s\n' "a.$each.example.org" "b.$each.example.org"; done
}

# source_of PAIR PHASE. The phases are from, to and typo.
source_of() {
    case $2 in
    from) echo "${1%-*}" ;;
    to) echo "${1#*-}" ;;
    *) echo "$2" ;;
    esac
}

# select_sources PHASE
select_sources() {
    listeners=$(cat listeners.json)
    for pair in $pairs; do
        names="$option/names: '$(names_of "$pair" | paste -sd,)'"
        kind=$(source_of "$pair" "$1")
        case $kind in
        secret) tls="certificateRefs: [{name: $pair}]" ;;
        issuer) tls="options: {$option/certificate: Issuer/$1, $names}" ;;
        cluster) tls="options: {$option/certificate: cluster}" ;;
        *) tls="options: {$option/certificate: $kind, $names}" ;;
        esac
        listeners="$listeners, {name: $pair, protocol: HTTPS, port: 443,
            hostname: '*.$pair.example.org', tls: {$tls}}"
    done
    shop patch gateway/www --type merge --patch "spec: {listeners: [$listeners]}"
    await_gateway shop www >/dev/null
}

# provide_certificates PHASE. Creates the Secrets and the operator's sites.
provide_certificates() {
    for pair in $pairs; do
        case $(source_of "$pair" "$1"):$pair in
        secret:*)
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj "/CN=$pair" \
                -CA other/tls/ca.crt -CAkey other/tls/ca.key -keyout move.key -out move.pem \
                -addext "subjectAltName=$(names_of "$pair" | sed s/^/DNS:/ | paste -sd,)"
            shop create secret tls "$pair" --cert move.pem --key move.key
            ;;
        cluster:acme-cluster) ;;
        cluster:*)
            # shellcheck disable=SC2046
            kubectl exec hsm-engine-0 -- hsm --user web --password-file /tmp/web \
                site add --acme $(names_of "$pair")
            ;;
        esac
    done
}

# visit_names OPTION... Prints one line for each name.
visit_names() {
    curl --silent --show-error --max-time 30 --cacert ca.pem --rate 20/s --no-sessionid "$@" \
        "https://{$(paste -sd, names)}/" 2>&1
}

serials() {
    while read -r name; do
        echo "$name $(timeout 30 openssl s_client -connect "$name:443" </dev/null 2>/dev/null |
            openssl x509 -noout -serial)"
    done <names
}

count_previous() {
    messages | grep -c '^ResolvedRefs .*still in use'
}

move_between_all_sources() (
    # shellcheck disable=SC2086
    names_of $pairs >names
    sed "s/^/$(await_gateway shop www) /" names >>hosts
    shop annotate gateway/www cert-manager.io/issuer-
    shop get gateway/www --output json | jq -c '.spec.listeners[]' | paste -sd, >listeners.json
    shop patch httproute/www --type merge --patch 'spec: {parentRefs: [{name: www, port: 443}]}'
    issuer from '{ca: {secretName: private}}'
    provide_certificates from
    select_sources from
    await 24 eval "visit_names | grep -cx 'a page'"
    await 0 eval "messages | grep -c '^Programmed False'"
    serials >old-serials

    trap 'touch enough-moves' EXIT
    until [ -e enough-moves ]; do visit_names || true; done >moves.log &
    # The moves to `acme`, and from there to `cluster`, need nothing else. Eight listeners wait.
    select_sources to
    await 8 count_previous
    # New controllers and proxies know the previous certificates too.
    select_sources typo
    kubectl delete pods $controller
    kubectl rollout status deployment/hsm-gateway --timeout 5m
    roll_proxies
    select_sources to
    await 8 count_previous
    provide_certificates to
    issuer to "$(shop get issuer/acme --output 'jsonpath={.spec}')"
    await 0 count_previous
    await_gateway shop www >/dev/null
    serials | grep -Fxf old-serials | cut -d. -f2 | uniq | paste -sd, >unchanged
    expect acme-cluster,cluster-acme cat unchanged
    touch enough-moves
    wait $!

    if grep -vx 'a page' moves.log; then return 1; fi
    shop patch gateway/www --type merge --patch "spec: {listeners: [$(cat listeners.json)]}"
    echo "$(wc -l <moves.log) handshakes for $(wc -l <names) names, none failed"
)
