//! A bucket that records requests, and can delay, throttle or fail them. It has the part of the XML
//! API that S3 and Google Cloud Storage share. It rejects invalid requests as they do, but
//! does not compute signatures.

mod conditions;
mod link;
mod objects;
mod validation;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use http_body::Body as _;
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::{Value, json};

use self::conditions::{Admission, Gate};
pub use self::conditions::{Conditions, Permission};
use self::objects::{Objects, error_response, percent_decode, requested_range};
use crate::mock_http::{BackgroundServer, RecordedRequest, TestResponse, http_response};

/// A kind of request of cold storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes an object that is not a day file.
    WriteMarker,
    /// Writes a day file.
    Upload,
    /// Reads a whole day file.
    Download,
    /// Reads a part of a day file.
    ReadRange,
    /// Deletes any object.
    Delete,
}

impl Operation {
    fn of_request(request: &RecordedRequest, key: &str) -> Option<Self> {
        Some(match (&*request.method, key.ends_with(".0")) {
            ("PUT", false) => Self::WriteMarker,
            ("PUT", true) => Self::Upload,
            ("GET", true) if requested_range(request).is_some() => Self::ReadRange,
            ("GET", true) => Self::Download,
            ("DELETE", _) => Self::Delete,
            _ => return None,
        })
    }
}

/// How the bucket fails a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request gets 500.
    Error,
    /// The request takes effect, but gets no response while the fault lasts.
    LateResponse,
    /// The request takes effect only when the fault ends.
    LateRequest,
}

/// A request that the bucket has responded to.
#[derive(Clone, Debug)]
pub struct BucketRequest {
    /// The HTTP method.
    pub method: String,
    /// The key of the object.
    pub key: String,
    /// The size of the request body.
    pub request_bytes: usize,
    /// The size of the response body.
    pub response_bytes: usize,
    /// Whether the [`Conditions`] have kept it from being served.
    pub was_hindered: bool,
}

#[derive(Debug, Default)]
struct State {
    objects: Objects,
    requests: Vec<BucketRequest>,
    gate: Gate,
    is_unreachable: bool,
    fault: Option<(Operation, Fault)>,
    victim: Option<String>,
    read_errors: BTreeMap<String, (u16, &'static str)>,
    deleted_after_read: Option<String>,
}

/// A handle of a mock bucket, which serves until the process exits.
#[derive(Clone, Debug)]
pub struct MockBucket {
    /// The listen address, as `host:port`.
    pub address: String,
    state: Arc<Mutex<State>>,
    fault_changed: Arc<Condvar>,
}

impl MockBucket {
    /// Starts an empty bucket in memory, on a free port.
    pub fn start() -> Result<Self> {
        let mut bucket = Self {
            address: String::new(),
            state: Arc::default(),
            fault_changed: Arc::default(),
        };
        let handle = bucket.clone();
        bucket.address = BackgroundServer::start(move |request| handle.respond(request))?.address;
        Ok(bucket)
    }

    /// Starts an empty bucket that keeps its objects in `dir`, behind a link that limits the bandwidth.
    pub fn start_on_disk(dir: &Path) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut bucket = Self::start()?;
        bucket.state().objects = Objects::on_disk(dir);
        let state = Arc::clone(&bucket.state);
        bucket.address = link::start(&bucket.address, move |bytes| {
            state.lock().gate.time_on_link(bytes)
        })?;
        Ok(bucket)
    }

    /// Returns the bucket's configuration in the format of Thanos.
    pub fn objstore_config(&self) -> Value {
        json!({"type": "S3", "config": {
            "bucket": "mock",
            "endpoint": self.address,
            "region": "local",
            "insecure": true,
            "access_key": "key",
            "secret_key": "secret",
        }})
    }

    /// Replaces the conditions under which requests are served.
    pub fn set_conditions(&self, conditions: Conditions) {
        self.state().gate.conditions = conditions;
    }

    /// Stores an object.
    pub fn insert(&self, key: &str, bytes: Vec<u8>) -> Result<()> {
        self.state().objects.insert(key, bytes)
    }

    /// Returns the contents of an object, if it exists.
    pub fn read(&self, key: &str) -> Result<Option<Vec<u8>>> {
        self.state().objects.read(key)
    }

    /// Makes the object `key` disappear once it has been served.
    pub fn delete_after_next_read(&self, key: &str) {
        self.state().deleted_after_read = Some(key.to_owned());
    }

    /// Stores the files below `dir` under `prefix`.
    pub fn insert_directory(&self, prefix: &str, dir: &Path) -> Result<()> {
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let key = format!("{prefix}/{}", entry.file_name().display());
            match entry.file_type()?.is_dir() {
                true => self.insert_directory(&key, &entry.path())?,
                false => self.insert(&key, std::fs::read(entry.path())?)?,
            }
        }
        Ok(())
    }

    /// Starts another bucket with the objects that this one has now.
    pub fn start_copy(&self) -> Result<Self> {
        let copy = Self::start()?;
        self.state().objects.copy_into(&mut copy.state().objects)?;
        Ok(copy)
    }

    /// Deletes the objects whose keys begin with `prefix`.
    pub fn delete_below(&self, prefix: &str) -> Result<()> {
        let objects = &mut self.state().objects;
        let mut keys = objects.sizes().into_keys();
        keys.try_for_each(|key| match key.starts_with(prefix) {
            true => objects.remove(&key),
            false => Ok(()),
        })
    }

    /// Sets the status and the error code with which reads of the object `key` fail.
    pub fn set_read_error(&self, key: &str, error: Option<(u16, &'static str)>) {
        let errors = &mut self.state().read_errors;
        errors.remove(key);
        errors.extend(error.map(|error| (key.to_owned(), error)));
    }

    /// Sets whether the bucket closes connections instead of serving their requests.
    pub fn set_unreachable(&self, is_unreachable: bool) {
        self.state().is_unreachable = is_unreachable;
    }

    /// Returns whether the bucket closes connections instead of serving their requests.
    pub fn is_unreachable(&self) -> bool {
        self.state().is_unreachable
    }

    /// Returns the requests that were served since the previous call.
    pub fn take_requests(&self) -> Vec<BucketRequest> {
        std::mem::take(&mut self.state().requests)
    }

    /// Like [`Self::take_requests`], but returns only those for the parts of cold day files.
    pub fn take_day_file_requests(&self) -> Vec<BucketRequest> {
        let mut requests = self.take_requests();
        let is_part = |(_, part): (&str, &str)| part.parse::<u32>().is_ok();
        requests.retain(|request| request.key.rsplit_once('.').is_some_and(is_part));
        requests
    }

    /// Returns the size of each object, by key.
    pub fn object_sizes(&self) -> BTreeMap<String, usize> {
        self.state().objects.sizes()
    }

    /// Applies a fault to all requests of one kind, and ends the previous one.
    pub fn set_fault(&self, fault: Option<(Operation, Fault)>) {
        let mut state = self.state();
        state.fault = fault;
        state.victim = None;
        self.fault_changed.notify_all();
    }

    /// Returns the S3 access key of the first request that the current fault has affected.
    pub fn victim(&self) -> Option<String> {
        self.state().victim.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "the delay simulates a distant server"
    )]
    fn respond(&self, request: &RecordedRequest) -> Result<TestResponse> {
        ensure!(!self.is_unreachable(), "the bucket is unreachable");
        let path = request.path().trim_start_matches('/');
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        if bucket != "mock" {
            return Ok(error_response(404, "NoSuchBucket"));
        }
        let key = percent_decode(key);
        if let Some((status, code)) = validation::find_violation(request, &key) {
            return Ok(error_response(status, code));
        }
        let exists = self.state().objects.contains(&key);
        let (delay, admission) = self.state().gate.admit(request, &key, exists);
        std::thread::sleep(delay);
        let read_error = self.state().read_errors.get(&key).copied();
        let admission = (read_error.filter(|_| request.method == "GET"))
            .map_or(admission, |(status, code)| {
                Admission::Rejected(status, code)
            });

        let response = match admission {
            Admission::Served => self.apply_with_fault(request, &key)?,
            Admission::Rejected(status, code) => error_response(status, code),
            Admission::Stalled => http_response(500, &[], ""),
        };
        self.state().requests.push(BucketRequest {
            method: request.method.clone(),
            key,
            request_bytes: request.body.len(),
            response_bytes: response.size_hint().lower() as usize,
            was_hindered: admission != Admission::Served,
        });
        if admission == Admission::Stalled {
            std::thread::sleep(conditions::STALL);
        }
        Ok(response)
    }

    fn apply_with_fault(&self, request: &RecordedRequest, key: &str) -> Result<TestResponse> {
        let mut state = self.state();
        let active = state.fault;
        let operation = Operation::of_request(request, key);
        let Some((_, fault)) = active.filter(|(kind, _)| operation == Some(*kind)) else {
            let response = state.objects.apply(request, key);
            if state.deleted_after_read.take_if(|it| it == key).is_some() {
                state.objects.remove(key)?;
            }
            return response;
        };

        state.victim.get_or_insert_with(|| access_key(request));
        let response = match fault {
            Fault::Error => return Ok(http_response(500, &[], "")),
            Fault::LateResponse => Some(state.objects.apply(request, key)),
            Fault::LateRequest => None,
        };
        self.fault_changed
            .wait_while(&mut state, |state| state.fault == active);
        response.unwrap_or_else(|| state.objects.apply(request, key))
    }
}

fn access_key(request: &RecordedRequest) -> String {
    let credential = request.header("authorization").split_once("Credential=");
    let key = credential.and_then(|(_, rest)| rest.split('/').next());
    key.unwrap_or_default().to_owned()
}
