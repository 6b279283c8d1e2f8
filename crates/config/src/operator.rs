//! `isobar.prometheus_operator`: which objects of the Prometheus Operator belong to the configuration.

use discovery::kubernetes::Access;

use crate::http;
use crate::sd_configs::kubernetes::{access, check_labels};
use crate::section::Section;

/// Where the objects are, and which of them count.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorConfig {
    /// How the API server is reached.
    pub access: Access,
    /// Only those in these namespaces; none = in all.
    pub namespaces: Vec<String>,
    /// Only those with these labels, in Kubernetes' notation; empty = all.
    pub selector: String,
    /// Whether objects may name files of the node that reads them.
    pub allow_files: bool,
}

/// Reads the section; without it no objects are read.
pub(crate) fn operator(block: &mut Section<'_>) -> Option<OperatorConfig> {
    let mut section = block.section("prometheus_operator")?;
    let client = http::client(&mut section, true);
    let access = access(&mut section, client, false);
    let namespaces = section.texts("namespaces");
    let selector = section.text("selector").unwrap_or_default();
    if let Err(problem) = check_labels(&selector) {
        section.problem("selector", problem);
    }
    let allow_files = section.bool_or("allow_files", true);
    let out = section.finish();
    block.put("prometheus_operator", out);
    Some(OperatorConfig { access: access?, namespaces, selector, allow_files })
}
