// @ts-check
// The products whose metrics the web UI knows. Earlier ones are preferred. This file has only data.

/**
 * @typedef {object} Check A number of a product, and when it is a problem.
 * @property {string} title
 * @property {string} query `SCOPE` stands for the matchers of the subject, `WINDOW` for the range of a rate, and `UNIT`
 *   for the labels that identify a service. The result keeps the labels of the target, and those of `split`.
 * @property {string} [exception] Follows the query in the table, but not in an alert, which must not resolve on a guess.
 * @property {string} unit As in Grafana, or `days`. A check without one is 1 while it holds, and is not shown as a number.
 * @property {number} [warn] The value from which the subject is degraded.
 * @property {number} [bad] The value from which it is failing.
 * @property {boolean} [isMinimum] Whether low values are the problem.
 * @property {boolean} [isEvent] Whether it holds only for one window after something has happened.
 * @property {boolean} [isDoubt] Whether the subject is not rated while the check holds, because that may be intended.
 * @property {boolean} [isEvidence] Whether the subject cannot be healthy without a value.
 *
 * @typedef {object} Product Metric names are regular expressions, in which a dot also matches untranslated OTLP names.
 * @property {string} name
 * @property {"service" | "proxy" | "host" | "probe" | "queue" | "database"} kind
 * @property {string} [protocol] Products with one protocol count the same requests, so an instance gets only the first.
 * @property {string} [prefix] What the application may put before each name.
 * @property {string[]} [requests] By default, the count of `duration`.
 * @property {string[]} [duration]
 * @property {string} [meanDuration] Without a distribution: a gauge of the mean, or a counter of the total time.
 * @property {string[]} [routeDuration] A second distribution, if the preferred one has no route label.
 * @property {string} [unit] Of durations; by default `s`.
 * @property {string[]} [errors] Selectors for the failed requests. By default, their status decides.
 * @property {string} [errorsNote] Why the product cannot count errors.
 * @property {string[]} [exceptions]
 * @property {string[]} [saturation]
 * @property {string} [filter] A selector for the series that count.
 * @property {string[]} [split] Labels whose values are judged separately.
 * @property {boolean} [isSidecar] Whether its metrics can share a target with those of an application.
 * @property {boolean} [isOutbound] Whether it counts the calls of its target, which do not show the state of that.
 * @property {string} [marker] The metric that identifies a product without requests.
 * @property {string} [upGauge] The metric that is 0 if an exporter runs, but what it watches is down.
 * @property {Check[]} [checks]
 */

/** The most specific first. */
export const ROUTE_LABELS = [
  ...["http_route", "http.route", "route", "handler", "view", "uri", "url_rule", "path", "exported_endpoint", "endpoint"],
  ...["rpc_method", "rpc.method", "grpc_method", "grpc.method", "operation"],
];

/** The routes of health checks and scrapes. */
export const PROBE_ROUTES = [
  "(GET )?(/-|/q|/actuator|/management)?/(metrics|prometheus)/?",
  "(GET )?(/(q|actuator|management)/health|/(health|ready|live)z)(/.*)?",
  "(GET |HEAD )?(/-|/q|/actuator|/management|/api)?(/v[0-9])?/_*(ping|up|alive|readiness|(health|ready|live)(z|y|ness|.?check)?)_*(/(live|ready|liveness|readiness|start(ed|up))?)?",
  "health(z|.?check)?",
  "prometheus-django-metrics",
].join("|");

/** The values that mark streams and WebSockets, whose duration is no latency. */
export const LONG_LIVED = { verb: "WATCH|CONNECT", grpc_type: ".*_stream", status: "101" };

/** Mounts that are read-only, in memory or without a size cannot fill up. */
export const WRITABLE_DISKS =
  'node_filesystem_size_bytes{SCOPE, fstype!~"tmpfs|ramfs|squashfs|iso9660|erofs"} > 0 unless node_filesystem_readonly{SCOPE} == 1';

const NODE = "UNIT, instance";
const DISK_USED = "(node_filesystem_size_bytes{SCOPE} - node_filesystem_free_bytes{SCOPE})";
/** Such queues have no consumer by design. */
const WORK_QUEUES = 'SCOPE, queue!~"(?i).*(dead|dlq|dlx|retry|delay|error|fail|parking).*"';
/** Empty for a new series, so that its first sample is not taken for five minutes of waiting. */
const MESSAGES_WAIT = `(min_over_time(rabbitmq_queue_messages_ready{${WORK_QUEUES}}[WINDOW]) > 0 and rabbitmq_queue_messages_ready{SCOPE} offset 4m)`;
/**
 * The nodes of each RabbitMQ cluster in which some node has a result for `query`.
 * @param {string} query
 */
const inClusterWith = (query) =>
  `(rabbitmq_identity_info{SCOPE} and on (UNIT, rabbitmq_cluster) (rabbitmq_identity_info{SCOPE} and on (${NODE}) ${query}))`;
const DELIVERIES = `sum by (${NODE}) (rate(rabbitmq_global_messages_delivered_total{SCOPE}[WINDOW]))`;
const CADDY_REQUESTS = "sum without (code, method) (rate(caddy_http_requests_total{SCOPE}[WINDOW]))";
const CADDY_RESPONSES = "sum without (code, method) (rate(caddy_http_request_duration_seconds_count{SCOPE}[WINDOW]))";
const CADDY_UNOBSERVED = `(${CADDY_REQUESTS} - ${CADDY_RESPONSES}) / (${CADDY_REQUESTS} > 0)`;

/**
 * @param {string} title
 * @param {string} gauge
 * @returns {Check}
 */
const isZero = (title, gauge) => ({ title, query: `${gauge}{SCOPE} == bool 0`, unit: "", bad: 1 });

/**
 * @param {string} title
 * @param {string} counter A selector.
 * @param {"warn" | "bad"} level
 * @returns {Check}
 */
const occurs = (title, counter, level) => ({
  title,
  query: `increase(${counter}[WINDOW]) > bool 0`,
  unit: "",
  isEvent: true,
  [level]: 1,
});

/**
 * Some clients always give up. If most do, the backend hangs.
 * @param {string} counter
 * @param {string} label That of the status.
 * @param {string[]} split
 * @returns {Check}
 */
function clientsGiveUp(counter, label, split) {
  const rate = (/** @type {string} */ more) =>
    `sum by (${["UNIT", ...split].join(", ")}) (rate(${counter}{SCOPE${more}}[WINDOW]))`;
  const query = `${rate(`, ${label}="499"`)} / (${rate("")} > 0)`;
  return { title: "Clients give up", query, unit: "percentunit", bad: 0.5 };
}

/**
 * A failed gRPC call has the HTTP status 200. Envoy counts every code but OK as a failure, and each code in a metric of its
 * own, so those that blame the client are subtracted.
 * @returns {Check}
 */
function envoyGrpcFailures() {
  const rate = (/** @type {string | number} */ name) =>
    `rate(envoy_cluster_grpc_${name}{SCOPE, envoy_grpc_bridge_service!~"(grpc.health.v1.)?Health"}[WINDOW])`;
  const sum = (/** @type {string} */ rates) => `sum by (UNIT, envoy_cluster_name) (${rates})`;
  const rejected = [1, 3, 5, 6, 7, 8, 9, 10, 11, 16].map(
    (code) => `label_replace(${rate(code)}, "code", "${code}", "", "")`,
  );
  const failed = sum(rate("failure"));
  const query = `(${failed} - ${sum(rejected.join(" or "))} or ${failed}) / (${sum(rate("total"))} > 0)`;
  return { title: "Failed gRPC calls", query, unit: "percentunit", warn: 0.01, bad: 0.05 };
}

/**
 * A backlog goes up and down, so its lowest value must rise from one five minutes to the next, and end above all that it
 * reached in an earlier five minutes. Either of two such periods will do, because a spike can spoil one of them.
 * @param {string} backlog A range of five minutes.
 * @returns {Check}
 */
function keepsGrowing(backlog) {
  const [now, earlier, first] = ["", " offset 5m", " offset 10m"].map((offset) => `min_over_time(${backlog}${offset})`);
  const aboveNoise = ["10m", "15m"].map((offset) => `${now} > max_over_time(${backlog} offset ${offset})`).join(" or ");
  const query = `(${now} > (${earlier} > ${first}) and (${aboveNoise})) ^ 0`;
  return { title: "The backlog keeps growing", query, unit: "", warn: 1 };
}

const KAFKA_OFFSET = "kafka_consumergroup_current_offset{SCOPE}";
const KAFKA_GROUP = `${NODE}, consumergroup`;
/**
 * Kafka keeps the offsets of a topic that a group has left, and the exporter does not say which topics a group reads. So a
 * topic counts as left if the group reads others, and has not read this one for a day, as far as its samples go back.
 */
const LEFT_TOPICS = [
  `group by (${KAFKA_GROUP}, topic) (kafka_consumergroup_lag{SCOPE} > 1)`,
  `and on (${KAFKA_GROUP}) changes(${KAFKA_OFFSET}[WINDOW]) > 0`,
  `unless on (${KAFKA_GROUP}, topic) (changes(${KAFKA_OFFSET}[1h]) > 0 or ${KAFKA_OFFSET} != ${KAFKA_OFFSET} offset 1d)`,
].join(" ");
const UNLESS_LEFT = ` unless on (${KAFKA_GROUP}, topic) (${LEFT_TOPICS})`;
/** @param {string} query */
const ofTopic = (query) => `sum without (partition) (${query})`;
const KAFKA_DELAY = `${ofTopic("min_over_time(kafka_consumergroup_lag{SCOPE}[WINDOW]) > 1")} / (${ofTopic(`rate(${KAFKA_OFFSET}[WINDOW])`)} > 0)`;

/** A request that ends without a response has the code 0. */
const ISTIO_ERRORS = ['{response_code=~"5..|0"}', '{grpc_response_status=~"2|4|1[2-5]"}'];

/** @type {Record<string, Product>} */
export const CATALOGUE = {
  opentelemetry: {
    name: "OpenTelemetry",
    kind: "service",
    protocol: "HTTP",
    duration: ["http.server.request.duration(_seconds)?"],
  },
  "opentelemetry-legacy": {
    name: "OpenTelemetry",
    kind: "service",
    protocol: "HTTP",
    duration: ["http.server.duration(_milliseconds)?"],
    unit: "ms",
  },
  micrometer: { name: "Micrometer", kind: "service", protocol: "HTTP", duration: ["http_server_requests_seconds"] },
  "micrometer-otlp": {
    name: "Micrometer",
    kind: "service",
    protocol: "HTTP",
    duration: ["http_server_requests_milliseconds"],
    unit: "ms",
  },
  django: {
    name: "django-prometheus",
    kind: "service",
    protocol: "HTTP",
    prefix: "(.+_)?",
    requests: [
      "django_http_responses_total_by_status_view_method(_total)?",
      "django_http_responses_total_by_status(_total)?",
    ],
    duration: ["django_http_requests_latency_seconds_by_view_method"],
    exceptions: ["django_http_exceptions_total_by_type(_total)?"],
  },
  // Flask's histogram has the path and the status; its counter has only the status.
  flask: {
    name: "prometheus-flask-exporter",
    kind: "service",
    protocol: "HTTP",
    duration: ["flask_http_request_duration_seconds"],
  },
  // FastAPI's histogram by handler ends at 1 s, and its `highr` histogram at 60 s.
  "prometheus-http": {
    name: "Prometheus client",
    kind: "service",
    protocol: "HTTP",
    requests: ["http_requests?(_received)?_total"],
    duration: ["http_request_duration_highr_seconds", "http_requests?_(duration|latency)_seconds"],
    routeDuration: ["http_requests?_duration_seconds"],
  },
  "opentelemetry-rpc": {
    name: "OpenTelemetry",
    kind: "service",
    protocol: "RPC",
    duration: ["rpc.server.call.duration(_seconds)?"],
    filter: '{rpc_method!~"grpc.health.v1.Health/.*"}',
  },
  "opentelemetry-rpc-legacy": {
    name: "OpenTelemetry",
    kind: "service",
    protocol: "RPC",
    duration: ["rpc.server.duration(_milliseconds)?"],
    unit: "ms",
    filter: '{rpc_service!="grpc.health.v1.Health"}',
  },
  grpc: {
    name: "gRPC",
    kind: "service",
    protocol: "RPC",
    requests: ["grpc_server_handled_total"],
    duration: ["grpc_server_handling_seconds"],
    // A watch of etcd never completes, and ends as `Unavailable` also if its client cancels it.
    filter: '{grpc_service!~"grpc.health.v1.Health|etcdserverpb.Watch"}',
  },
  "grpc-opentelemetry": {
    name: "gRPC",
    kind: "service",
    protocol: "RPC",
    duration: ["grpc.server.call.duration(_seconds)?"],
    filter: '{grpc_method!~"grpc.health.v1.Health/.*", "grpc.method"!~"grpc.health.v1.Health/.*"}',
  },
  "micrometer-grpc": {
    name: "Micrometer",
    kind: "service",
    protocol: "RPC",
    duration: ["grpc_server_processing_duration_seconds"],
    filter: '{service!="grpc.health.v1.Health"}',
  },

  // Only the histogram has a status. Each handler of a route counts the request.
  caddy: {
    name: "Caddy",
    kind: "proxy",
    duration: ["caddy_http_request_duration_seconds"],
    errors: ['{code=~"5.."}'],
    filter: '{handler!="metrics"}',
    split: ["server", "handler"],
    checks: [
      // Some versions leave the errors of their handlers out of the histogram. Those of a file server are mostly 404.
      { title: "Errors without a status", query: CADDY_UNOBSERVED, unit: "percentunit", warn: 0.01 },
      {
        title: "Failed attempts to reach a backend",
        query: `${CADDY_UNOBSERVED} and on (handler) group by (handler) (caddy_http_requests_total{SCOPE, handler="reverse_proxy"})`,
        unit: "percentunit",
        bad: 0.05,
      },
    ],
  },
  "traefik-service": {
    name: "Traefik service",
    kind: "proxy",
    requests: ["traefik_service_requests_total"],
    duration: ["traefik_service_request_duration_seconds"],
    split: ["service", "exported_service"],
    checks: [clientsGiveUp("traefik_service_requests_total", "code", ["service", "exported_service"])],
  },
  // A request for a service without a server is counted only here.
  "traefik-entrypoint": {
    name: "Traefik entry point",
    kind: "proxy",
    requests: ["traefik_entrypoint_requests_total"],
    duration: ["traefik_entrypoint_request_duration_seconds"],
    filter: '{entrypoint!~"traefik|metrics"}',
    split: ["entrypoint"],
  },
  "ingress-nginx": {
    name: "ingress-nginx",
    kind: "proxy",
    requests: ["nginx_ingress_controller_requests"],
    duration: ["nginx_ingress_controller_request_duration_seconds"],
    split: ["exported_namespace", "ingress"],
    checks: [clientsGiveUp("nginx_ingress_controller_requests", "status", ["exported_namespace", "ingress"])],
  },
  "nginx-vts": {
    name: "nginx with VTS",
    kind: "proxy",
    protocol: "nginx",
    requests: ["nginx_vts_server_requests_total"],
    meanDuration: "nginx_vts_server_request_seconds_total",
    filter: '{host!="*", code!="total"}',
    split: ["host"],
  },
  "nginx-log": {
    name: "nginx's access log",
    kind: "proxy",
    protocol: "nginx",
    requests: ["nginx_http_response_count_total"],
    duration: ["nginx_http_response_time_seconds_hist"],
    checks: [clientsGiveUp("nginx_http_response_count_total", "status", [])],
  },
  nginx: {
    name: "nginx",
    kind: "proxy",
    protocol: "nginx",
    requests: ["nginx_http_requests_total"],
    errorsNote: "nginx's stub_status counts no responses. Add the VTS module or prometheus-nginxlog-exporter.",
    marker: "nginx_up",
    upGauge: "nginx_up",
    checks: [isZero("nginx is down", "nginx_up")],
  },
  "haproxy-backend": {
    name: "HAProxy backend",
    kind: "proxy",
    requests: ["haproxy_backend_http_responses_total"],
    meanDuration: "haproxy_backend_response_time_average_seconds",
    split: ["proxy", "backend"],
    marker: "haproxy_backend_status",
    checks: [
      { title: "No server is up", query: 'haproxy_backend_status{SCOPE, state="DOWN"}', unit: "", bad: 1 },
      { title: "A server is down", query: 'haproxy_server_status{SCOPE, state="DOWN"}', unit: "", warn: 1 },
    ],
  },
  "haproxy-frontend": {
    name: "HAProxy frontend",
    kind: "proxy",
    requests: ["haproxy_frontend_http_responses_total"],
    filter: '{proxy!~"stats|prometheus|metrics"}',
    split: ["proxy", "frontend"],
  },
  // Both sidecars report a request, but only that of the caller does if the destination is down.
  "istio-inbound": {
    name: "Istio, inbound",
    kind: "proxy",
    isSidecar: true,
    requests: ["istio_requests_total"],
    duration: ["istio_request_duration_milliseconds"],
    unit: "ms",
    errors: ISTIO_ERRORS,
    filter: '{reporter=~"destination|waypoint"}',
    split: ["destination_service"],
  },
  "istio-outbound": {
    name: "Istio, outbound",
    kind: "proxy",
    isSidecar: true,
    isOutbound: true,
    requests: ["istio_requests_total"],
    duration: ["istio_request_duration_milliseconds"],
    unit: "ms",
    errors: ISTIO_ERRORS,
    filter: '{reporter="source"}',
    split: ["destination_service"],
  },
  "envoy-listener": {
    name: "Envoy listener",
    kind: "proxy",
    isSidecar: true,
    requests: ["envoy_http_downstream_rq_xx"],
    duration: ["envoy_http_downstream_rq_time"],
    unit: "ms",
    errors: ['{envoy_response_code_class="5"}'],
    filter: '{envoy_http_conn_manager_prefix!~"admin|stats|agent"}',
    split: ["envoy_http_conn_manager_prefix"],
  },
  "envoy-cluster": {
    name: "Envoy cluster",
    kind: "proxy",
    isSidecar: true,
    requests: ["envoy_cluster_upstream_rq_xx"],
    duration: ["envoy_cluster_upstream_rq_time"],
    unit: "ms",
    errors: ['{envoy_response_code_class="5"}'],
    filter: '{envoy_cluster_name!~"xds-grpc|sds-grpc|prometheus_stats|agent"}',
    split: ["envoy_cluster_name"],
    checks: [envoyGrpcFailures()],
  },

  node: {
    name: "node_exporter",
    kind: "host",
    marker: "node_boot_time_seconds|node_exporter_build_info|node_memory_MemAvailable_bytes|node_filesystem_size_bytes",
    split: ["instance"],
    checks: [
      {
        title: "CPU busy",
        // The rate of a new series is too low, so the idle time is compared with that of all modes.
        query:
          '1 - sum without (cpu, mode) (rate(node_cpu_seconds_total{SCOPE, mode="idle"}[WINDOW])) / sum without (cpu, mode) (rate(node_cpu_seconds_total{SCOPE}[WINDOW]))',
        unit: "percentunit",
        warn: 0.9,
      },
      {
        title: "Memory used",
        query: "1 - node_memory_MemAvailable_bytes{SCOPE} / node_memory_MemTotal_bytes{SCOPE}",
        unit: "percentunit",
        warn: 0.9,
        bad: 0.97,
        isEvidence: true,
      },
      {
        title: "Disk used",
        // As in `df`, reserved blocks are neither used nor free.
        query: `${DISK_USED} / (${DISK_USED} + node_filesystem_avail_bytes{SCOPE}) and (${WRITABLE_DISKS})`,
        unit: "percentunit",
        warn: 0.9,
        bad: 0.97,
        isEvidence: true,
      },
      {
        title: "Inodes used",
        query: `1 - node_filesystem_files_free{SCOPE} / (node_filesystem_files{SCOPE} > 0) and (${WRITABLE_DISKS})`,
        unit: "percentunit",
        warn: 0.9,
        bad: 0.97,
      },
      occurs("A process was killed for memory", "node_vmstat_oom_kill{SCOPE}", "warn"),
    ],
  },
  blackbox: {
    name: "blackbox_exporter",
    kind: "probe",
    marker: "probe_success",
    upGauge: "probe_success",
    split: ["instance", "target"],
    checks: [
      { ...isZero("The probe fails", "probe_success"), isEvidence: true },
      { title: "Failed probes", query: "1 - avg_over_time(probe_success{SCOPE}[WINDOW])", unit: "percentunit", warn: 0.1 },
      { title: "Duration", query: "probe_duration_seconds{SCOPE}", unit: "s" },
      {
        title: "Certificate valid for",
        query: "(probe_ssl_earliest_cert_expiry{SCOPE} - time()) / 86400",
        unit: "days",
        warn: 7,
        bad: 1,
        isMinimum: true,
      },
    ],
  },
  rabbitmq: {
    name: "RabbitMQ",
    kind: "queue",
    marker: "rabbitmq_identity_info|rabbitmq_up|rabbitmq_queue_messages_ready",
    checks: [
      isZero("RabbitMQ is down", "rabbitmq_up"),
      {
        title: "Publishers are blocked for memory or disk",
        query: [
          "(rabbitmq_process_resident_memory_bytes{SCOPE} > rabbitmq_resident_memory_limit_bytes{SCOPE}) ^ 0",
          "(rabbitmq_disk_space_available_bytes{SCOPE} < rabbitmq_disk_space_available_limit_bytes{SCOPE}) ^ 0",
          "rabbitmq_node_mem_alarm{SCOPE} == 1",
          "rabbitmq_node_disk_free_alarm{SCOPE}",
        ].join(" or "),
        unit: "",
        bad: 1,
      },
      // A node's totals lack the consumers and deliveries of other nodes.
      {
        title: "Messages wait without a consumer",
        query: `${MESSAGES_WAIT} ^ 0 and rabbitmq_queue_consumers{SCOPE} == 0 unless on (${NODE}) ${inClusterWith('rabbitmq_queue_consumers{SCOPE, queue=""} > 0')}`,
        unit: "",
        bad: 1,
      },
      {
        title: "Messages wait, and consumers take none",
        query: `${MESSAGES_WAIT} ^ 0 and rabbitmq_queue_messages_unacked{SCOPE} > 0 and on (${NODE}) ${DELIVERIES} == 0 unless on (${NODE}) ${inClusterWith(`${DELIVERIES} > 0`)}`,
        unit: "",
        bad: 1,
      },
      { title: "Messages ready", query: "rabbitmq_queue_messages_ready{SCOPE}", unit: "short", isEvidence: true },
      {
        title: "Lasting backlog",
        query: `min_over_time(rabbitmq_queue_messages_ready{${WORK_QUEUES}}[WINDOW])`,
        unit: "short",
        warn: 1000,
      },
      keepsGrowing(`rabbitmq_queue_messages_ready{${WORK_QUEUES}}[5m]`),
    ],
  },
  "kafka-lag": {
    name: "kafka_exporter",
    kind: "queue",
    marker: "kafka_consumergroup_lag",
    split: ["consumergroup"],
    checks: [
      // The exporter reports -1 for a partition without an offset.
      {
        title: "Lag",
        query: "sum without (partition) (kafka_consumergroup_lag{SCOPE} >= 0)",
        unit: "short",
        isEvidence: true,
      },
      {
        title: "A partition has lag, and is not consumed",
        // The marker at the end of a transaction leaves a lag of 1.
        query: `(min_over_time(kafka_consumergroup_lag{SCOPE}[WINDOW]) > 1) ^ 0 and ${KAFKA_OFFSET} == ${KAFKA_OFFSET} offset 4m`,
        exception: UNLESS_LEFT,
        unit: "",
        bad: 1,
      },
      { title: "Delay", query: KAFKA_DELAY, unit: "s", warn: 300, bad: 3600 },
      {
        title: "Time to catch up",
        // Messages keep arriving, so only the fall of the lag counts. A group less than a minute behind has caught up.
        query: [
          `${ofTopic("kafka_consumergroup_lag{SCOPE} >= 0")} / -(${ofTopic("deriv(kafka_consumergroup_lag{SCOPE}[WINDOW])")} < 0)`,
          `${ofTopic("avg_over_time(kafka_consumergroup_lag{SCOPE}[5m])")} < ${ofTopic("min_over_time(kafka_consumergroup_lag{SCOPE}[5m] offset 5m)")}`,
          `${KAFKA_DELAY} > 60`,
        ].join(" and "),
        unit: "s",
        warn: 300,
      },
      // Among many partitions, one is always drifting up.
      { ...keepsGrowing(`${ofTopic("kafka_consumergroup_lag{SCOPE} >= 0")}[5m:30s]`), exception: UNLESS_LEFT },
      { title: "A topic with lag is no longer consumed", query: LEFT_TOPICS, unit: "", isDoubt: true },
    ],
  },
  postgresql: {
    name: "PostgreSQL",
    kind: "database",
    marker: "pg_up",
    upGauge: "pg_up",
    split: ["instance"],
    checks: [
      isZero("PostgreSQL is down", "pg_up"),
      {
        title: "Connections used",
        query:
          "sum without (datid, datname) (pg_stat_database_numbackends{SCOPE}) / ignoring (server) group_left () max without (server) (pg_settings_max_connections{SCOPE})",
        unit: "percentunit",
        warn: 0.8,
        bad: 0.95,
        isEvidence: true,
      },
      {
        title: "Commits",
        query: "sum without (datid, datname) (rate(pg_stat_database_xact_commit{SCOPE}[WINDOW]))",
        unit: "ops",
      },
      occurs("Transactions deadlock", "pg_stat_database_deadlocks{SCOPE}", "warn"),
      { title: "Replication lag", query: "pg_replication_lag_seconds{SCOPE}", unit: "s", warn: 30, bad: 300 },
    ],
  },
  redis: {
    name: "Redis",
    kind: "database",
    marker: "redis_up",
    upGauge: "redis_up",
    split: ["instance"],
    checks: [
      isZero("Redis is down", "redis_up"),
      { title: "Commands", query: "rate(redis_commands_processed_total{SCOPE}[WINDOW])", unit: "ops", isEvidence: true },
      // A cache is full by design.
      {
        title: "Memory used",
        query: "redis_memory_used_bytes{SCOPE} / (redis_memory_max_bytes{SCOPE} > 0)",
        unit: "percentunit",
      },
      occurs(
        "Commands are rejected",
        'redis_errors_total{SCOPE, err=~"OOM|MISCONF|MASTERDOWN|CLUSTERDOWN|NOREPLICAS|BUSY"}',
        "bad",
      ),
      occurs("Connections are rejected", "redis_rejected_connections_total{SCOPE}", "bad"),
      isZero("The last snapshot failed", "redis_rdb_last_bgsave_status"),
      isZero("The link to the primary is down", "redis_master_link_up"),
    ],
  },
};

/** What shows how busy a service is, the preferred first. */
export const SATURATION = [
  {
    pattern:
      "http.server.active_requests|http_server_requests_active_seconds_(g|active_)?count|([a-z0-9]+_)?(http_)?requests_in_?(flight|progress)",
    title: "requests in flight",
    unit: "short",
    isCounter: false,
  },
  { pattern: "process_cpu_usage|jvm_cpu_recent_utilization_ratio", title: "CPU", unit: "percentunit", isCounter: false },
  { pattern: "process_cpu(_time)?_seconds_total", title: "CPU cores", unit: "short", isCounter: true },
];
