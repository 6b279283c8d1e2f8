// Provides the browser features that the UI's modules need in Node.js. Import it before any of them.

import { setEntityLabels } from "../entity.js";

/** As `status/ui` returns them. */
export const ENTITY_LABELS = {
  region: ["__region__"],
  tenant: ["__tenant_id__"],
  location: ["region", "cloud_region", "cloud.region", "datacenter", "dc"],
  cluster: ["cluster", "k8s_cluster_name", "k8s.cluster.name", "cluster_name", "kubernetes_cluster"],
  environment: [
    "env",
    "environment",
    "deployment_environment_name",
    "deployment.environment.name",
    "deployment_environment",
    "deployment.environment",
  ],
  namespace: ["namespace", "kubernetes_namespace", "k8s_namespace_name", "k8s.namespace.name"],
  job: ["job"],
  application: ["app_kubernetes_io_name", "app", "application"],
  pod: ["pod", "kubernetes_pod_name", "k8s_pod_name", "k8s.pod.name"],
  node: ["node", "kubernetes_node", "k8s_node_name", "k8s.node.name"],
};
setEntityLabels(ENTITY_LABELS);

// Modules register listeners and timers when they load, and a real timer would keep the test process alive.
globalThis.addEventListener = () => {};
globalThis.setInterval = () => {};
globalThis.location ??= { search: "" };

// Node.js 20 lacks Map.groupBy.
Map.groupBy ??= (items, keyOf) => {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    groups.set(key, [...(groups.get(key) ?? []), item]);
  }
  return groups;
};
