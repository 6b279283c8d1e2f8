//! `isobar.prometheus_operator`: which objects of the Prometheus Operator belong to the configuration.

use discovery::kubernetes::Access;

use crate::http;
use crate::sd_configs::kubernetes::{check_label_selector, read_api_access};
use crate::section::Section;

/// Where to find Prometheus Operator objects, and which of them to select.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorConfig {
    /// How the API server is reached.
    pub access: Access,
    /// The namespaces to select objects from; empty = all.
    pub namespaces: Vec<String>,
    /// A Kubernetes label selector for the objects; empty = all.
    pub selector: String,
    /// Whether objects may refer to files on the node that reads them.
    pub allow_files: bool,
    /// The namespace and name of the Service through which ServiceMonitors select the kubelets. It
    /// need not exist.
    pub kubelet_service: Option<(String, String)>,
}

/// Splits `NAMESPACE/NAME`.
pub(crate) fn parse_namespaced_name(text: &str) -> Result<(String, String), String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    };
    match text.split_once('/') {
        Some((namespace, name)) if is_name(namespace) && is_name(name) => {
            Ok((namespace.to_owned(), name.to_owned()))
        }
        _ => Err(format!("{text:?} is not of the form NAMESPACE/NAME")),
    }
}

/// Reads `isobar.prometheus_operator`. Without this section, no Operator objects are read.
pub(crate) fn read_operator_config(block: &mut Section<'_>) -> Option<OperatorConfig> {
    let mut section = block.subsection("prometheus_operator")?;
    let client = http::read_client_config(&mut section, true);
    let access = read_api_access(&mut section, client, false);

    let namespaces = section.read_texts("namespaces");
    let selector = section.read_text("selector").unwrap_or_default();
    if let Err(problem) = check_label_selector(&selector) {
        section.report_problem("selector", problem);
    }
    let allow_files = section.read_bool_or("allow_files", true);
    let kubelet_service = section.read_text("kubelet_service").and_then(|text| {
        parse_namespaced_name(&text)
            .map_err(|problem| section.report_problem("kubelet_service", problem))
            .ok()
    });

    let out = section.finish();
    block.put_effective("prometheus_operator", out);
    Some(OperatorConfig { access: access?, namespaces, selector, allow_files, kubelet_service })
}
