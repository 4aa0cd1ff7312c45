# Alerting rules for Prometheus. Scrape the proxies as the job hsm-proxy, the KMS gateways as
# hsm-kms, and the Kubernetes controller as hsm-gateway. See monitoring.md.
groups:
  - name: hsm-proxy
    rules:
      - alert: ProxyDown
        expr: up{job="hsm-proxy"} == 0
        labels: {severity: critical}
        annotations: {summary: The proxy can't be scraped.}
      - alert: ProxyNotReady
        expr: hsm_proxy_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: No site completes a handshake. /readyz has the reason.}
      - alert: SiteFailing
        expr: hsm_proxy_failing_sites > 0
        labels: {severity: critical}
        annotations: {summary: Clients can't use a site. /readyz has the reason.}
      # Covers every kind. The delay lets a more specific alert fire first.
      - alert: CriticalFinding
        expr: hsm_proxy_critical_findings > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: Clients or changes fail. /readyz has the cause and the remedy.}
      - alert: SignaturesFailing
        expr: rate(hsm_proxy_signature_failures_total[5m]) > 0
        labels: {severity: critical}
        annotations: {summary: Signatures time out or are refused. See the proxy's log.}
      - alert: LoginFailing
        expr: hsm_proxy_login_failing == 1
        labels: {severity: critical}
        annotations: {summary: Signing stops when the session ends. /readyz has the time left.}
      - alert: Overloaded
        expr: hsm_proxy_findings{kind="overload"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: Clients are lost for lack of capacity. /readyz names the cause.}
      - alert: ConnectionLimitReached
        expr: hsm_proxy_findings{kind="connection-limit"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: New clients wait or are refused. /readyz names the limit.}
      - alert: CertificateLookupsFailing
        expr: rate(hsm_proxy_certificate_lookups_total{result="unusable"}[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: A certificate in a directory or the cluster is unusable.}
      # Deliberate errors don't count, nor do requests that a working server drops.
      - alert: ServerErrors
        expr: >-
          sum by (instance, site) (rate(hsm_proxy_requests_total{status="5xx"}[5m]))
          > 0.05 * sum by (instance, site) (rate(hsm_proxy_requests_total[5m]))
          unless sum by (instance, site) (rate(hsm_proxy_server_errors_total{cause="failure"}[5m]))
          <= 0.05 * sum by (instance, site) (rate(hsm_proxy_requests_total[5m]))
        for: 5m
        labels: {severity: critical}
        annotations: {summary: More than 5 % of a site's requests fail. See the proxy's log.}
      # Scanners add to a site's usual traffic, whereas crashes replace it.
      - alert: RequestsDropped
        expr: >-
          2 * sum by (instance, site) (rate(hsm_proxy_server_errors_total{cause="dropped"}[5m]))
          > (sum by (instance, site) (rate(hsm_proxy_requests_total{status="2xx"}[6h])) > 0.1
          > 2 * sum by (instance, site) (rate(hsm_proxy_requests_total{status="2xx"}[5m])))
        for: 10m
        labels: {severity: warning}
        annotations: {summary: An upstream drops most of a site's usual requests. See its log.}
      - alert: PassthroughUnreachable
        expr: rate(hsm_proxy_passthrough_connections_total{result="unreachable"}[5m]) > 0
        labels: {severity: critical}
        annotations: {summary: The server of a passthrough can't be reached.}
      - alert: PassthroughBroken
        expr: >-
          sum by (instance) (rate(hsm_proxy_passthrough_connections_total{result="broken"}[5m]))
          > 0.5 * sum by (instance) (rate(hsm_proxy_passthrough_connections_total[5m]))
        for: 15m
        labels: {severity: warning}
        annotations: {summary: Most passthrough connections end in an error or a timeout.}
      - alert: StreamUnreachable
        expr: rate(hsm_proxy_stream_connections_total{result="unreachable"}[5m]) > 0
        labels: {severity: critical}
        annotations: {summary: No server of a stream accepts connections.}
      - alert: UpstreamDown
        expr: hsm_proxy_upstream_up == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: An upstream server receives no requests.}
      - alert: UpstreamAddressDown
        expr: hsm_proxy_upstream_address_state{state=~"ejected|down"} == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: An address of an upstream's name receives no requests.}
      - alert: ServerFailing
        expr: hsm_proxy_findings{kind="server-failing"} > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: An upstream server keeps failing. /readyz names it.}
      - alert: UpstreamLookupFailing
        expr: hsm_proxy_upstream_lookup_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: An upstream's name does not resolve. Its addresses may be outdated.}
      - alert: UpstreamResponsesBroken
        expr: rate(hsm_proxy_upstream_broken_responses_total[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: An upstream server sends incomplete responses.}
      - alert: ReloadFailed
        expr: hsm_proxy_config_behind + hsm_proxy_stale_certificates > 0
        labels: {severity: warning}
        annotations: {summary: A changed file is not in use. Run hsm-proxy check.}
      # A route's missing directory is no critical finding, because it may be created later.
      - alert: UnusableFile
        expr: hsm_proxy_findings{kind="unusable-file"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: A file or directory can't be used. Run hsm-proxy check.}
      - alert: UpgradeFailed
        expr: hsm_proxy_findings{kind="upgrade-failed"} > 0
        labels: {severity: warning}
        annotations: {summary: The previous program still runs. See the proxy's log.}
      - alert: ChainIncomplete
        expr: hsm_proxy_findings{kind="no-intermediates"} > 0
        labels: {severity: warning}
        annotations: {summary: A served chain may not reach a root. /readyz names the site.}
      - alert: ControlFailing
        expr: hsm_proxy_control_problem == 1
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The proxy can't get, apply or store its controller's documents."}
      # The proxy scales the warning period to the lifetime. The delay leaves time for a renewal.
      - alert: CertificateExpiring
        expr: hsm_proxy_site_problem{problem=~"expires-soon|key-ends"} == 1
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "A certificate, CA or CRL expires soon. Run hsm-proxy check."}
      - alert: AcmeFailed
        expr: hsm_proxy_acme_last_attempt_success == 0 or hsm_proxy_acme_account_replaced == 1
        labels: {severity: warning}
        annotations: {summary: An order failed or the account was replaced. Run hsm-proxy check.}
      - alert: RenewalAtRisk
        expr: hsm_proxy_findings{kind=~"renewal-failing|post-quantum"} > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: A certificate can't be renewed. /readyz has the reason.}
      - alert: ClusterSitesFailing
        expr: hsm_proxy_cluster_sites{state=~"failing|pending|expired|no-key"} > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: A site of the cluster needs attention. Run hsm site list.}
      - alert: OcspExpiring
        expr: hsm_proxy_ocsp_expiry_timestamp_seconds - time() < 86400
        labels: {severity: warning}
        annotations: {summary: An OCSP response is missing or expires within a day.}
      - alert: AccessLogLinesDropped
        expr: rate(hsm_proxy_access_log_lines_total{result="dropped"}[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: The access log can't be written.}
      - alert: LogLinesDropped
        expr: rate(hsm_proxy_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: The proxy's standard error fails or is too slow.}
      - alert: SpansLost
        expr: rate(hsm_proxy_spans_total{result=~"dropped|failed"}[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: Traces can't be exported.}

  - name: hsm-engine
    rules:
      - alert: EngineDown
        expr: hsm_proxy_engine_up == 0
        labels: {severity: warning}
        annotations: {summary: The proxy can't use an engine. /readyz has the reason.}
      - alert: EngineSlow
        expr: hsm_proxy_findings{kind="engine-slow"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: An engine is much slower than the others. /readyz names it.}
      - alert: EngineWarning
        expr: hsm_proxy_engine_warning == 1
        labels: {severity: warning}
        annotations: {summary: An engine needs attention. /readyz has the reason.}
      # For the Helm chart; needs kube-state-metrics. Running pods keep their copy of a Secret.
      - alert: SecretDeleted
        expr: >-
          label_replace(
            max by (namespace, secret) (max_over_time(
              kube_secret_info{secret=~".+-(unseal|passwords|kmsproxy|tls|gateway|etcd)"}[15d]))
            unless on (namespace, secret) kube_secret_info,
            "statefulset", "$1-engine", "secret", "(.+)-[a-z]+")
          and on (namespace, statefulset) kube_statefulset_created
        for: 5m
        labels: {severity: critical}
        annotations: {summary: Restore the Secret before any pod restarts. See failures.md.}
      - alert: BackupOverdue
        expr: >-
          time() - hsm_proxy_engine_last_backup_timestamp_seconds
          > hsm_proxy_engine_backup_interval_seconds
        for: 2h
        labels: {severity: warning}
        annotations: {summary: A scheduled backup was not made. Run hsm cluster info.}
      - alert: SharedStoreDown
        expr: hsm_proxy_engine_store_up == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: An engine can't use the shared store. Run hsm-engine store status.}
      - alert: SigningStopsSoon
        expr: max by (instance) (hsm_proxy_engine_signs_for_seconds) < 1800
        labels: {severity: critical}
        annotations: {summary: Signing stops unless an engine reaches the shared store.}
      - alert: DeviceDown
        expr: hsm_proxy_device_up == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: An engine can't use a device. /readyz has the reason.}
      - alert: DeviceSignsWrongly
        expr: increase(hsm_proxy_device_wrong_signatures_total[1h]) > 0
        labels: {severity: critical}
        annotations: {summary: A device returned a signature that did not verify.}

  - name: hsm-kms
    rules:
      - alert: KmsDown
        expr: up{job="hsm-kms"} == 0
        labels: {severity: critical}
        annotations: {summary: The gateway can't be scraped.}
      - alert: KmsWithoutEngines
        expr: hsm_kms_usable_engines == 0
        labels: {severity: critical}
        annotations: {summary: The gateway can't use any engine. Run hsm-kms check.}
      - alert: KmsLoginFailing
        expr: hsm_kms_login_failing == 1
        labels: {severity: critical}
        annotations: {summary: Requests fail when the session ends. Run hsm-kms check.}
      - alert: KmsRequestsFailing
        expr: rate(hsm_kms_request_seconds_count{outcome="failed"}[5m]) > 0
        labels: {severity: critical}
        annotations: {summary: Requests fail because of the cluster. See the gateway's log.}
      - alert: KmsTaskFailing
        expr: increase(hsm_kms_task_failures_total[30m]) > 0
        labels: {severity: warning}
        annotations: {summary: A background task of the gateway fails. See its log.}
      - alert: KmsCredentialFileUnusable
        expr: hsm_kms_unusable_credential_files > 0
        labels: {severity: warning}
        annotations: {summary: The gateway would not start again. Run hsm-kms check.}
      - alert: KmsLogLinesDropped
        expr: rate(hsm_kms_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: The gateway's standard error fails or is too slow.}
      - alert: KmsCertificateExpiring
        expr: hsm_kms_expiring_certificates > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: A certificate expires soon. Run hsm-kms check.}

  - name: hsm-gateway
    rules:
      - alert: ControllerDown
        expr: up{job="hsm-gateway"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: The controller can't be scraped.}
      - alert: ControllerNotReady
        expr: hsm_gateway_ready == 0 or hsm_gateway_watch_age_seconds > 300
        for: 5m
        labels: {severity: critical}
        annotations: {summary: Changes in Kubernetes don't reach the proxies. See /readyz.}
      - alert: ControllerHasNoLeader
        expr: max by (job, namespace) (hsm_gateway_leader) == 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: No controller holds the Lease. Certificates are not renewed.}
      - alert: ControllerWritesFailing
        expr: hsm_gateway_failing_status_writes + hsm_gateway_failing_provisions > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: A status or a Gateway's proxies can't be updated. See /readyz.}
      - alert: ControllerLoginFailing
        expr: hsm_gateway_login_failing == 1
        labels: {severity: warning}
        annotations: {summary: The controller can't log in to the engines. See its log.}
      - alert: ControllerFileUnusable
        expr: >-
          hsm_gateway_unusable_tls_files + hsm_gateway_unusable_credential_files
          + hsm_gateway_expiring_certificates > 0
        labels: {severity: warning}
        annotations: {summary: A credential is unusable or expires soon. Run hsm-gateway check.}
      - alert: ControllerLogLinesDropped
        expr: rate(hsm_gateway_dropped_log_lines_total[5m]) > 0
        labels: {severity: warning}
        annotations: {summary: The controller's standard error fails or is too slow.}
      - alert: GatewayNotProgrammed
        expr: >-
          hsm_gateway_proxies{state="current"} == 0 or hsm_gateway_proxies{state!="current"} > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: A Gateway's proxies are missing or outdated. See its status.}
      - alert: GatewayCertificateFailing
        expr: hsm_gateway_certificates{state!="ready"} > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: A certificate can't be obtained or renewed. See the status.}
      - alert: GatewayCleanupFailing
        expr: increase(hsm_gateway_certificate_cleanup_failures_total[1h]) > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: An unused key can't be deleted. See the controller's log.}
