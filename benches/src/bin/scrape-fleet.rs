//! The targets of `make demo-scrape`: any number of them, each recording its scrapers and scrape times.
//!
//! While scrapers join and leave, it reports the number of targets per scraper every few seconds. On SIGTERM
//! it compares the stored samples with its records: no target may have two samples in one interval, and none
//! may miss more than two.
//!
//! Usage: `scrape-fleet TARGETS INTERVAL_S DIRECTORY HOST:PORT`: writes `targets.json` for `file_sd_configs`
//! into the directory, and queries the node at that address. Exit code 1 when something was stored twice, or
//! too much is missing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Between two tables.
const SHOW: Duration = Duration::from_secs(5);
/// Intervals that a target may miss when its node dies.
const MISSED: i64 = 2;

/// A scrape; its number is its place in the list, and the value of its sample.
#[derive(Clone, Copy)]
struct Scrape {
    at_ms: i64,
    target: usize,
    /// The id of the scraping process.
    process: u32,
}

type Scrapes = Arc<Mutex<Vec<Scrape>>>;

#[allow(clippy::disallowed_methods, reason = "a measuring program reads the clock")]
fn now_ms() -> i64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// Answers one scraper until it hangs up.
async fn answer(stream: TcpStream, scrapes: Scrapes) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    while stream.read_line(&mut line).await? > 0 {
        let target = line.split(' ').nth(1).and_then(|path| path.strip_prefix("/t")).context("a path")?;
        let target: usize = target.parse()?;
        let mut process = 0;
        loop {
            line.clear();
            stream.read_line(&mut line).await?;
            let Some((name, value)) = line.trim().split_once(':') else { break };
            if name.eq_ignore_ascii_case("x-process") {
                process = value.split_whitespace().next().context("an id")?.parse()?;
            }
        }
        let number = {
            let mut scrapes = scrapes.lock().unwrap_or_else(PoisonError::into_inner);
            scrapes.push(Scrape { at_ms: now_ms(), target, process });
            scrapes.len() - 1
        };
        let body = format!("# TYPE fleet_scrape gauge\nfleet_scrape {number}\n");
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).await?;
        line.clear();
    }
    Ok(())
}

/// The name of a node by its process: what `--node.name` says there.
fn name_of(process: u32) -> Option<String> {
    let flags = std::fs::read(format!("/proc/{process}/cmdline")).ok()?;
    let mut flags = flags.split(|byte| *byte == 0).map(String::from_utf8_lossy);
    flags.find_map(|flag| Some(flag.strip_prefix("--node.name=")?.to_owned()))
}

/// Who scraped how many targets last, in the interval that is over: a line.
fn shares(scrapes: &[Scrape], targets: usize, interval_ms: i64, names: &mut BTreeMap<u32, String>) -> String {
    let since = now_ms() - interval_ms;
    let mut last: BTreeMap<usize, u32> = BTreeMap::new();
    for scrape in scrapes.iter().rev().take_while(|scrape| scrape.at_ms >= since) {
        last.entry(scrape.target).or_insert(scrape.process);
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for process in last.values() {
        names.entry(*process).or_insert_with(|| name_of(*process).unwrap_or_else(|| process.to_string()));
    }
    for process in last.values() {
        *counts.entry(&names[process]).or_default() += 1;
    }
    let mean = last.len() as f64 / counts.len().max(1) as f64;
    let most = counts.values().max().map_or(0.0, |most| *most as f64 / mean);
    let each: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count:>5}")).collect();
    format!(
        "{:>6} of {targets} targets in {:.0} s: {}; the most is {most:.2} times the mean",
        last.len(),
        interval_ms as f64 / 1e3,
        each.join("  ")
    )
}

/// What is stored, held against what was scraped.
#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn account(address: &str, scrapes: &Scrapes, targets: usize, interval_ms: i64) -> Result<()> {
    let mut client = Client::new(address);
    let path = format!("/api/v1/query?query={}", encoded("fleet_scrape[2h]"));
    let (status, body) = client.request("GET", &path, &[], b"")?;
    ensure!(status == 200, "{status}: {}", String::from_utf8_lossy(&body));
    let answer: Value = serde_json::from_slice(&body)?;
    // Only now, so that every stored scrape is among them.
    let scrapes = scrapes.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let series = answer["data"]["result"].as_array().context("a result")?;
    let (mut samples, mut twice, mut foreign, mut gaps) = (0_usize, 0, 0, BTreeMap::<i64, usize>::new());
    for one in series {
        let name = one["metric"]["instance"].as_str().context("an instance")?;
        let mut before = None;
        let mut first = None;
        for pair in one["values"].as_array().context("samples")? {
            let stamp = (pair[0].as_f64().context("a time")? * 1000.0).round() as i64;
            let number = pair[1].as_str().context("a value")?.parse::<f64>()? as usize;
            let is_its = scrapes.get(number).is_some_and(|scrape| format!("t{}", scrape.target) == name);
            foreign += usize::from(!is_its);
            // Which interval of the target it is of: scrapes may be a little late.
            let slot = (stamp - *first.get_or_insert(stamp) + interval_ms / 8).div_euclid(interval_ms);
            if let Some(before) = before.replace(slot) {
                twice += usize::from(slot == before);
                if slot - before > 1 {
                    *gaps.entry(slot - before - 1).or_default() += 1;
                }
            }
            samples += 1;
        }
    }
    println!("{samples} samples of {} targets are stored, of {} scrapes", series.len(), scrapes.len());
    println!("intervals with two samples: {twice}; samples of another target: {foreign}");
    for (missed, times) in &gaps {
        println!("{missed} intervals missed in a row: {times} times");
    }
    if gaps.is_empty() {
        println!("no interval missed");
    }
    ensure!(series.len() == targets, "{} of {targets} targets are stored", series.len());
    ensure!(twice == 0 && foreign == 0, "a target was stored twice");
    ensure!(gaps.keys().all(|missed| *missed <= MISSED), "more than {MISSED} intervals in a row are missing");
    Ok(())
}

#[allow(clippy::print_stdout, clippy::print_stderr, reason = "a program of its own")]
#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [targets, interval, directory, address] = args.as_slice() else {
        anyhow::bail!("usage: scrape-fleet TARGETS INTERVAL_S DIRECTORY HOST:PORT");
    };
    let (targets, interval_ms) = (targets.parse()?, interval.parse::<i64>()? * 1000);
    // No address that a node takes for its own: each would scrape it.
    let listener = TcpListener::bind("127.0.0.2:0").await?;
    let own = listener.local_addr()?;
    let listed = |n: usize| serde_json::json!({"targets": [own.to_string()], "labels": {"instance": format!("t{n}"), "__metrics_path__": format!("/t{n}")}});
    let all: Vec<Value> = (0..targets).map(listed).collect();
    std::fs::write(std::path::Path::new(directory).join("targets.json"), serde_json::to_vec(&all)?)?;
    let scrapes = Scrapes::default();
    let answered = Arc::clone(&scrapes);
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                // A scraper that goes away ends it.
                Ok((stream, _)) => drop(tokio::spawn(answer(stream, Arc::clone(&answered)))),
                // Too many files, say: those there are go on.
                Err(error) => {
                    eprintln!("scrape-fleet: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    });
    let mut stop = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let mut names = BTreeMap::new();
    while tokio::time::timeout(SHOW, stop.recv()).await.is_err() {
        let line =
            shares(&scrapes.lock().unwrap_or_else(PoisonError::into_inner), targets, interval_ms, &mut names);
        println!("{line}");
    }
    tokio::task::spawn_blocking({
        let address = address.clone();
        move || account(&address, &scrapes, targets, interval_ms)
    })
    .await?
}
