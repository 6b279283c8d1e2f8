"""Exports two rounds of every kind of metric with the OpenTelemetry SDK, and prints the exporter's results.

Usage: client.py http|grpc cumulative|delta ENDPOINT
"""

import os
import sys
import time

from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter as GrpcExporter
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter as HttpExporter
from opentelemetry.metrics import Observation
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation, View
from opentelemetry.sdk.resources import Resource

protocol, temporality, endpoint = sys.argv[1:]
os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = endpoint
os.environ["OTEL_EXPORTER_OTLP_COMPRESSION"] = "gzip"
os.environ["OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE"] = temporality
os.environ["no_proxy"] = os.environ["no_grpc_proxy"] = "127.0.0.1"
exporter = {"http": HttpExporter, "grpc": GrpcExporter}[protocol](timeout=60)

outcomes = []
send = exporter.export


def remember(*arguments, **named):
    outcomes.append(send(*arguments, **named))
    return outcomes[-1]


exporter.export = remember
reader = PeriodicExportingMetricReader(exporter, export_interval_millis=3_600_000)
provider = MeterProvider(
    resource=Resource.create(
        {
            "service.name": "checkout",
            "service.namespace": "shop",
            "service.instance.id": f"{protocol}-{temporality}",
            "deployment.environment.name": "test",
        }
    ),
    metric_readers=[reader],
    views=[View(instrument_name="payload.size", aggregation=ExponentialBucketHistogramAggregation())],
)
meter = provider.get_meter("isobar.test", "1.0")
orders = meter.create_counter("orders", unit="{order}", description="Orders taken.")
latency = meter.create_histogram("request.duration", unit="s")
size = meter.create_histogram("payload.size", unit="By")
meter.create_observable_gauge("room.temperature", [lambda _: [Observation(21.5)]], unit="Cel")
for sizes in ((100,), (200, 400_000)):
    orders.add(5, {"http.response.status_code": 200})
    orders.add(2, {"http.response.status_code": 500})
    for value in (0.003, 0.2, 0.2, 7.0):
        latency.record(value)
    for value in sizes:
        size.record(value)
    provider.force_flush(120_000)
    # Timestamps have a resolution of 1 ms.
    time.sleep(0.002)
print("exports", *(outcome.name for outcome in outcomes))
provider.shutdown()
