//! What makes the mock bucket distant, busy or forbidden.

use std::time::{Duration, Instant};

use super::objects::requested_range;
use super::validation::is_for_s3;
use crate::mock_http::RecordedRequest;

/// Longer than the timeout of a query.
pub(super) const STALL: Duration = Duration::from_secs(300);

/// The conditions under which requests are served. By default, all are served at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// The delay of each response.
    pub delay: Duration,
    /// Further requests within a second get `SlowDown`.
    pub requests_per_second: Option<u64>,
    /// The bandwidth that all connections share. Only a bucket on disk has this limit.
    pub bytes_per_second: Option<u64>,
    /// Every such request gets `SlowDown`.
    pub throttle_every: Option<u64>,
    /// Every such read of a range gets no response.
    pub stall_every: Option<u64>,
    /// Requests whose `Authorization` header lacks this text get 403.
    pub credential: Option<&'static str>,
    /// Requests that need this permission get 403.
    pub denied: Option<Permission>,
}

/// A permission that the credentials of a bucket may lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// `s3:ListBucket` or `storage.objects.list`.
    List,
    /// `s3:GetObject` or `storage.objects.get`.
    Read,
    /// `s3:PutObject` or `storage.objects.create`.
    Write,
    /// `s3:DeleteObject` or `storage.objects.delete`.
    Delete,
}

impl Permission {
    fn is_needed_for(self, request: &RecordedRequest, key: &str, exists: bool) -> bool {
        let is_s3 = is_for_s3(request);
        match (self, &*request.method) {
            // https://docs.aws.amazon.com/AmazonS3/latest/API/API_GetObject.html
            (Self::List, "GET") => key.is_empty() || is_s3 && !exists,
            (Self::Read, "GET") => !key.is_empty(),
            (Self::Write, "PUT") | (Self::Delete, "DELETE") => true,
            // https://cloud.google.com/storage/docs/access-control/iam-permissions
            (Self::Delete, "PUT") => exists && !is_s3,
            _ => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Served,
    Rejected(u16, &'static str),
    Stalled,
}

/// Applies the conditions.
#[derive(Debug, Default)]
pub(super) struct Gate {
    pub(super) conditions: Conditions,
    requests: u64,
    reads: u64,
    /// The start of the current second, and its requests.
    second: Option<(Instant, u64)>,
    link_busy_until: Option<Instant>,
}

#[allow(clippy::disallowed_methods, reason = "the limits are in real time")]
impl Gate {
    /// Returns the delay of a request, and what happens to it then.
    pub(super) fn admit(
        &mut self,
        request: &RecordedRequest,
        key: &str,
        exists: bool,
    ) -> (Duration, Admission) {
        let conditions = self.conditions;
        (self.second).take_if(|(start, _)| start.elapsed() >= Duration::from_secs(1));
        let (_, in_second) = self.second.get_or_insert((Instant::now(), 0));
        let is_due = |count: &mut u64, period: Option<u64>| {
            *count += 1;
            period.is_some_and(|period| count.is_multiple_of(period))
        };
        *in_second += 1;

        let authorization = request.header("authorization");
        let admission = if !authorization.contains(conditions.credential.unwrap_or_default()) {
            Admission::Rejected(403, "InvalidAccessKeyId")
        } else if (conditions.denied).is_some_and(|it| it.is_needed_for(request, key, exists)) {
            Admission::Rejected(403, "AccessDenied")
        } else if is_due(&mut self.requests, conditions.throttle_every)
            || *in_second > conditions.requests_per_second.unwrap_or(u64::MAX)
        {
            Admission::Rejected(503, "SlowDown")
        } else if requested_range(request).is_some()
            && is_due(&mut self.reads, conditions.stall_every)
        {
            Admission::Stalled
        } else {
            Admission::Served
        };
        (conditions.delay, admission)
    }

    /// Returns how long it takes until `bytes` have passed the link, after those that wait for it.
    pub(super) fn time_on_link(&mut self, bytes: usize) -> Duration {
        let Some(rate) = self.conditions.bytes_per_second else {
            return Duration::ZERO;
        };
        let now = Instant::now();
        let start = self.link_busy_until.map_or(now, |until| until.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        *self.link_busy_until.insert(end) - now
    }
}
