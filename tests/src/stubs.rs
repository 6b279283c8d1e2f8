//! Scrape targets that record their scrapers and scrape times. Each response has a unique number as its only
//! sample, so that every stored sample can be traced to its scrape.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use parking_lot::Mutex;

/// The metric of all stubs.
pub const METRIC: &str = "stub_scrape";

/// What a job needs so that stubs know which process scrapes them: the file begins with its id.
pub const HEADERS: &str = "http_headers: {X-Process: {files: [/proc/self/stat]}}";

/// A scrape of a stub; its number is its place in the list.
#[derive(Clone, Debug)]
pub struct Scrape {
    /// When it came, ms since 1970.
    pub at_ms: i64,
    /// The path: which target.
    pub path: String,
    /// The id of the process that scraped, 0 when it did not say.
    pub process: u32,
}

/// Any number of targets at one address, told apart by their paths.
#[derive(Clone)]
pub struct Stubs {
    /// `127.0.0.2:PORT`: on this machine, and no address that a node takes for its own.
    pub address: String,
    scrapes: Arc<Mutex<Vec<Scrape>>>,
}

impl Stubs {
    /// Starts them.
    ///
    /// # Errors
    /// No port is free.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.2:0")?;
        let stubs = Self { address: listener.local_addr()?.to_string(), scrapes: Arc::default() };
        let scrapes = Arc::clone(&stubs.scrapes);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let scrapes = Arc::clone(&scrapes);
                // A scraper that goes away ends it.
                std::thread::spawn(move || answer(stream, &scrapes));
            }
        });
        Ok(stubs)
    }

    /// All scrapes so far, by number.
    pub fn scrapes(&self) -> Vec<Scrape> {
        self.scrapes.lock().clone()
    }
}

fn answer(mut stream: TcpStream, scrapes: &Mutex<Vec<Scrape>>) -> Result<()> {
    let clock = SystemClock::new();
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let path = line.split(' ').nth(1).context("a path")?.to_owned();
        let mut process = 0;
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            let Some((name, value)) = header.trim().split_once(':') else { break };
            if name.eq_ignore_ascii_case("x-process") {
                process = value.split_whitespace().next().context("an id")?.parse()?;
            }
        }
        let number = {
            let mut scrapes = scrapes.lock();
            scrapes.push(Scrape { at_ms: clock.now_ms(), path, process });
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
