//! Scrape targets that record their scrapers and scrape times. Each response has a unique number as
//! its only sample, so that every stored sample can be traced to its scrape.

use std::sync::Arc;

use anyhow::Result;
use model::seam::{Clock as _, SystemClock};
use parking_lot::Mutex;
use testkit::mock_http::{BackgroundServer, RecordedRequest, prometheus_text_format_response};

/// The name of the only metric that stub targets expose.
pub const METRIC: &str = "stub_scrape";

/// The job setting that identifies the scraping process to the stubs: `/proc/self/stat` begins with
/// the PID.
pub const PID_HEADER_CONFIG: &str = "http_headers: {X-Process: {files: [/proc/self/stat]}}";

/// A scrape of a stub target. Its number is its index in [`Stubs::recorded_scrapes`].
#[derive(Clone, Debug)]
pub struct Scrape {
    /// The time at which the scrape request arrived, in Unix ms.
    pub at_ms: i64,
    /// The request path, which identifies the target.
    pub path: String,
    /// The PID of the scraper, or 0 if the request did not include it.
    pub pid: u32,
}

/// Any number of scrape targets that share one address and differ in their paths.
#[derive(Clone)]
pub struct Stubs {
    /// The listen address, `127.0.0.2:PORT`. It is on this machine, but no node considers it its
    /// own address.
    pub address: String,
    scrapes: Arc<Mutex<Vec<Scrape>>>,
}

impl Stubs {
    /// Starts the server for the stub targets.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn start() -> Result<Self> {
        let scrapes: Arc<Mutex<Vec<Scrape>>> = Arc::default();
        let recorded = Arc::clone(&scrapes);
        let server = BackgroundServer::start_on_other_host(move |request| {
            let mut scrapes = recorded.lock();
            let body = format!("{METRIC} {}\n", scrapes.len());
            scrapes.push(Scrape {
                at_ms: SystemClock::new().now_ms(),
                path: request.uri.clone(),
                pid: sender_pid(request)?,
            });
            Ok(prometheus_text_format_response(body))
        })?;
        Ok(Self {
            address: server.address,
            scrapes,
        })
    }

    /// Returns all scrapes so far, indexed by scrape number.
    pub fn recorded_scrapes(&self) -> Vec<Scrape> {
        self.scrapes.lock().clone()
    }
}

/// Returns the PID that [`PID_HEADER_CONFIG`] adds to a request, or 0.
pub(crate) fn sender_pid(request: &RecordedRequest) -> Result<u32> {
    let pid = request.header("x-process").split_whitespace().next();
    Ok(pid.map_or(Ok(0), str::parse)?)
}
