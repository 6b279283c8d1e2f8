//! Scrape targets that record their scrapers and scrape times. Each response has a unique number as
//! its only sample, so that every stored sample can be traced to its scrape.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use parking_lot::Mutex;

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
        let listener = TcpListener::bind("127.0.0.2:0")?;
        let stubs = Self {
            address: listener.local_addr()?.to_string(),
            scrapes: Arc::default(),
        };

        let scrapes = Arc::clone(&stubs.scrapes);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let scrapes = Arc::clone(&scrapes);
                // Serve each connection on its own thread, which ends when the scraper disconnects.
                std::thread::spawn(move || serve_scrape_connection(stream, &scrapes));
            }
        });
        Ok(stubs)
    }

    /// Returns all scrapes so far, indexed by scrape number.
    pub fn recorded_scrapes(&self) -> Vec<Scrape> {
        self.scrapes.lock().clone()
    }
}

fn serve_scrape_connection(mut stream: TcpStream, scrapes: &Mutex<Vec<Scrape>>) -> Result<()> {
    let clock = SystemClock::new();
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let path = line.split(' ').nth(1).context("a path")?.to_owned();

        let mut pid = 0;
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            let Some((name, value)) = header.trim().split_once(':') else {
                break;
            };
            if name.eq_ignore_ascii_case("x-process") {
                pid = value.split_whitespace().next().context("an id")?.parse()?;
            }
        }

        let number = {
            let mut scrapes = scrapes.lock();
            scrapes.push(Scrape {
                at_ms: clock.now_ms(),
                path,
                pid,
            });
            scrapes.len() - 1
        };
        let body = format!("{METRIC} {number}\n");
        write!(
            stream,
            "HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )?;
    }
}
