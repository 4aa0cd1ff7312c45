# Unit tests of the shipped alerting rules, for `promtool test rules`. Time starts at 0.
rule_files: [../../../../../docs/prometheus/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy installation with six-day certificates has no alerts
    interval: 1m
    input_series:
      - {series: 'up{job="hsm-proxy"}', values: 1x180}
      - {series: 'up{job="hsm-kms"}', values: 1x180}
      - {series: hsm_proxy_ready, values: 1x180}
      - {series: hsm_proxy_login_failing, values: 0x180}
      - {series: hsm_kms_login_failing, values: 0x180}
      - {series: hsm_gateway_login_failing, values: 0x180}
      - {series: hsm_proxy_failing_sites, values: 0x180}
      - {series: hsm_proxy_signature_failures_total, values: 3x180}
      - {series: 'hsm_proxy_certificate_expiry_timestamp_seconds{site="a"}', values: 300000x180}
      - {series: 'hsm_proxy_certificate_lookups_total{result="absent"}', values: 0+9x180}
      - {series: 'hsm_proxy_requests_total{site="a",status="2xx"}', values: 0+100x180}
      - {series: 'hsm_proxy_requests_total{site="a",status="5xx"}', values: 0+1x180}
      - {series: 'hsm_proxy_passthrough_connections_total{result="ok"}', values: 0+9x180}
      - {series: 'hsm_proxy_passthrough_connections_total{result="unreachable"}', values: 3x180}
      - {series: 'hsm_proxy_passthrough_connections_total{result="broken"}', values: 0+1x180}
      - {series: 'hsm_proxy_stream_connections_total{result="unreachable"}', values: 3x180}
      - {series: hsm_proxy_log_lines_dropped_total, values: 3x180}
      - {series: 'hsm_kms_log_lines_dropped_total', values: 3x180}
      - {series: 'hsm_kms_expiring_certificates', values: 0x180}
      - {series: hsm_proxy_upstream_up, values: 1x180}
      - {series: 'hsm_proxy_upstream_address_state{state="standby"}', values: 1x180}
      - {series: hsm_proxy_upstream_lookup_failed, values: 0x180}
      - {series: hsm_proxy_upstream_broken_responses_total, values: 3x180}
      - {series: hsm_proxy_config_behind, values: 0x180}
      - {series: hsm_proxy_stale_certificates, values: 0x180}
      - {series: hsm_proxy_control_problem, values: 0x180}
      - {series: hsm_proxy_acme_last_attempt_success, values: 1x180}
      - {series: hsm_proxy_acme_account_replaced, values: 0x180}
      - {series: 'hsm_proxy_cluster_sites{state="valid"}', values: 9x180}
      - {series: hsm_proxy_ocsp_expiry_timestamp_seconds, values: 300000x180}
      - {series: 'hsm_proxy_access_log_lines_total{result="written"}', values: 0+9x180}
      - {series: 'hsm_proxy_spans_total{result="exported"}', values: 0+9x180}
      - {series: hsm_proxy_engine_up, values: 1x180}
      - {series: hsm_proxy_engine_warning, values: 0x180}
      # kube-state-metrics has moved, and the other Secrets belong to no installed release.
      - {series: 'kube_statefulset_created{namespace="a",statefulset="h-m-engine"}', values: 1x180}
      - {series: 'kube_secret_info{namespace="a",secret="h-m-unseal",instance="1"}', values: 1x9}
      - {series: 'kube_secret_info{namespace="a",secret="h-m-unseal",instance="2"}', values: 1x180}
      - {series: 'kube_secret_info{namespace="a",secret="shop-tls"}', values: 1x9}
      - {series: 'kube_secret_info{namespace="b",secret="h-m-unseal"}', values: 1x9}
      - {series: hsm_proxy_engine_last_backup_timestamp_seconds, values: 1x180}
      - {series: hsm_proxy_engine_backup_interval_seconds, values: 86400x180}
      - {series: hsm_proxy_engine_store_up, values: 1x180}
      - {series: hsm_proxy_engine_signs_for_seconds, values: 3600x180}
      - {series: hsm_proxy_device_up, values: 1x180}
      - {series: hsm_proxy_device_wrong_signatures_total, values: 3x180}
      - {series: hsm_kms_usable_engines, values: 2x180}
      - {series: hsm_kms_task_failures_total, values: 3x180}
      - {series: hsm_kms_unusable_credential_files, values: 0x180}
      - {series: 'hsm_kms_request_seconds_count{outcome="ok"}', values: 0+9x180}
      - {series: 'up{job="hsm-gateway"}', values: 1x180}
      - {series: hsm_gateway_ready, values: 1x180}
      - {series: 'hsm_gateway_leader{pod="a"}', values: 1x180}
      - {series: 'hsm_gateway_leader{pod="b"}', values: 0x180}
      - {series: hsm_gateway_watch_age_seconds, values: 60x180}
      - {series: hsm_gateway_failing_status_writes, values: 0x180}
      - {series: hsm_gateway_failing_provisions, values: 0x180}
      - {series: hsm_gateway_unusable_tls_files, values: 0x180}
      - {series: hsm_gateway_unusable_credential_files, values: 0x180}
      - {series: hsm_gateway_expiring_certificates, values: 0x180}
      - {series: hsm_gateway_dropped_log_lines_total, values: 3x180}
      - {series: 'hsm_gateway_proxies{state="current"}', values: 2x180}
      - {series: 'hsm_gateway_certificates{state="failing"}', values: 0x180}
      - {series: hsm_gateway_certificate_cleanup_failures_total, values: 3x180}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 3h, exp_samples: []}

  - name: every alert fires for its fault
    interval: 1m
    input_series:
      - {series: 'up{job="hsm-proxy"}', values: 0x180}
      - {series: 'up{job="hsm-kms"}', values: 0x180}
      - {series: hsm_proxy_ready, values: 0x180}
      - {series: hsm_proxy_login_failing, values: 1x180}
      - {series: hsm_kms_login_failing, values: 1x180}
      - {series: hsm_gateway_login_failing, values: 1x180}
      - {series: hsm_proxy_failing_sites, values: 1x180}
      - {series: hsm_proxy_signature_failures_total, values: 0+1x180}
      - {series: 'hsm_proxy_site_problem{problem="expires-soon"}', values: 1x180}
      - {series: 'hsm_proxy_certificate_lookups_total{result="unusable"}', values: 0+1x180}
      - {series: 'hsm_proxy_requests_total{site="a",status="2xx"}', values: 0+100x180}
      - {series: 'hsm_proxy_requests_total{site="a",status="5xx"}', values: 0+9x180}
      - {series: 'hsm_proxy_passthrough_connections_total{result="ok"}', values: 0+9x180}
      - {series: 'hsm_proxy_passthrough_connections_total{result="unreachable"}', values: 0+1x180}
      - {series: 'hsm_proxy_passthrough_connections_total{result="broken"}', values: 0+20x180}
      - {series: 'hsm_proxy_stream_connections_total{result="unreachable"}', values: 0+1x180}
      - {series: hsm_proxy_log_lines_dropped_total, values: 0+1x180}
      - {series: 'hsm_kms_log_lines_dropped_total', values: 0+1x180}
      - {series: 'hsm_kms_expiring_certificates', values: 1x180}
      - {series: hsm_proxy_upstream_up, values: 0x180}
      - {series: 'hsm_proxy_upstream_address_state{state="down"}', values: 1x180}
      - {series: hsm_proxy_upstream_lookup_failed, values: 1x180}
      - {series: hsm_proxy_upstream_broken_responses_total, values: 0+1x180}
      - {series: hsm_proxy_config_behind, values: 0x180}
      - {series: hsm_proxy_stale_certificates, values: 1x180}
      - {series: hsm_proxy_control_problem, values: 1x180}
      - {series: hsm_proxy_acme_last_attempt_success, values: 0x180}
      - {series: 'hsm_proxy_cluster_sites{state="failing"}', values: 1x180}
      - {series: hsm_proxy_ocsp_expiry_timestamp_seconds, values: 0x180}
      - {series: 'hsm_proxy_access_log_lines_total{result="dropped"}', values: 0+1x180}
      - {series: 'hsm_proxy_spans_total{result="failed"}', values: 0+1x180}
      - {series: hsm_proxy_engine_up, values: 0x180}
      - {series: hsm_proxy_engine_warning, values: 1x180}
      - {series: 'kube_statefulset_created{namespace="a",statefulset="h-m-engine"}', values: 1x180}
      - {series: 'kube_secret_info{namespace="a",secret="h-m-unseal"}', values: 1x9}
      - {series: hsm_proxy_engine_last_backup_timestamp_seconds, values: 0x180}
      - {series: hsm_proxy_engine_backup_interval_seconds, values: 60x180}
      - {series: hsm_proxy_engine_store_up, values: 0x180}
      - {series: 'hsm_proxy_findings{kind="overload"}', values: 1x180}
      - {series: 'hsm_proxy_findings{kind="connection-limit"}', values: 1x180}
      - {series: 'hsm_proxy_findings{kind="engine-slow"}', values: 1x180}
      - {series: hsm_proxy_engine_signs_for_seconds, values: 60x180}
      - {series: hsm_proxy_device_up, values: 0x180}
      - {series: hsm_proxy_device_wrong_signatures_total, values: 0+1x180}
      - {series: hsm_kms_usable_engines, values: 0x180}
      - {series: hsm_kms_task_failures_total, values: 0+1x180}
      - {series: hsm_kms_unusable_credential_files, values: 1x180}
      - {series: 'hsm_kms_request_seconds_count{outcome="failed"}', values: 0+1x180}
      - {series: 'up{job="hsm-gateway"}', values: 0x180}
      - {series: hsm_gateway_ready, values: 0x180}
      - {series: hsm_gateway_leader, values: 0x180}
      - {series: hsm_gateway_watch_age_seconds, values: 60x180}
      - {series: hsm_gateway_failing_status_writes, values: 0x180}
      - {series: hsm_gateway_failing_provisions, values: 1x180}
      - {series: hsm_gateway_unusable_tls_files, values: 1x180}
      - {series: hsm_gateway_unusable_credential_files, values: 0x180}
      - {series: hsm_gateway_expiring_certificates, values: 0x180}
      - {series: hsm_gateway_dropped_log_lines_total, values: 0+1x180}
      - {series: 'hsm_gateway_proxies{state="current"}', values: 0x180}
      - {series: 'hsm_gateway_certificates{state="failing"}', values: 1x180}
      - {series: hsm_gateway_certificate_cleanup_failures_total, values: 0+1x180}
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 3h
        # The number of rules.
        exp_samples: [{value: 52}]
