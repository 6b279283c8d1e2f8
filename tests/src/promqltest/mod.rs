//! A runner of PromQL test scripts, in upstream's script language (`promql/promqltest/README.md`),
//! over series in memory, or over HTTP against a running node.
//!
//! `script.rs` parses a script, and `run.rs` executes it with all re-runs that upstream's runner
//! does (instant queries again with `@` on every selector, at other times, and as range queries).
//! `http.rs` queries a node, `query_result.rs` holds the result, `compare.rs` checks it, and
//! `nhcb.rs` converts classic histograms to custom-bucket ones. Each `eval` is counted separately,
//! so that one failure does not hide the others.

mod compare;
mod http;
mod nhcb;
mod query_result;
mod run;
mod script;

pub use http::{FLAGS, RemoteRunner};
pub use run::{Failure, Mode, Outcome, run_promql_test_script_in_memory};
