//! `isobar alert silence`: adds, queries, expires, updates and imports silences.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use http::Method;
use model::MatchOp;
use model::time::{format_rfc3339, parse_duration, parse_rfc3339};
use serde_json::{Map, Value, json};

use super::client::Client;
use super::{
    CommonFlags, append_filter_params, convert_bare_alert_name_to_matcher, now_ms,
    parse_api_timestamp_ms, parse_key_value_pairs, print,
};

#[derive(Subcommand, Debug)]
pub(super) enum SilenceCommand {
    /// Add a silence and print its ID.
    Add {
        /// Author of the silence; defaults to the current user.
        #[arg(short, long)]
        author: Option<String>,
        /// A comment that describes the silence.
        #[arg(short, long, default_value = "")]
        comment: String,
        /// Allow a silence without a comment.
        #[arg(long)]
        no_require_comment: bool,
        /// Duration of the silence.
        #[arg(short, long, default_value = "1h")]
        duration: String,
        /// Start time (RFC 3339); defaults to now.
        #[arg(long)]
        start: Option<String>,
        /// End time (RFC 3339), instead of a duration.
        #[arg(long)]
        end: Option<String>,
        /// An annotation, as name=value; may be repeated.
        #[arg(long)]
        annotation: Vec<String>,
        #[command(flatten)]
        hours: RecurringHours,
        /// Matchers such as severity=critical; the first may be an alert name.
        #[arg(required = true)]
        matchers: Vec<String>,
    },
    /// Show active and pending silences.
    Query {
        /// Show expired silences instead.
        #[arg(long)]
        expired: bool,
        /// Print IDs only.
        #[arg(short, long)]
        quiet: bool,
        /// Show silences created by this author.
        #[arg(long)]
        created_by: Option<String>,
        /// Show this silence only.
        #[arg(long)]
        id: Option<String>,
        /// Show silences that expire, or have expired, within this duration.
        #[arg(long)]
        within: Option<String>,
        /// Matchers that silences must have; the first may be an alert name.
        matchers: Vec<String>,
    },
    /// Expire silences.
    Expire {
        /// Silence IDs.
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Update silences.
    Update {
        /// Print IDs only.
        #[arg(short, long)]
        quiet: bool,
        /// Duration of the silences, from their start.
        #[arg(short, long)]
        duration: Option<String>,
        /// Start time (RFC 3339).
        #[arg(long)]
        start: Option<String>,
        /// End time (RFC 3339), instead of a duration.
        #[arg(long)]
        end: Option<String>,
        /// A comment that describes the silence.
        #[arg(short, long)]
        comment: Option<String>,
        /// Silence IDs.
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Import silences from JSON, as printed by `query -o json`.
    Import {
        /// Create new silences even if they already exist.
        #[arg(short, long)]
        force: bool,
        /// The file to import; defaults to standard input.
        file: Option<PathBuf>,
    },
}

/// The recurring hours in which a silence mutes; without any of these flags it always does.
#[derive(Args, Debug, Default)]
pub(super) struct RecurringHours {
    /// Hours of the day, such as 02:00-04:00; may be repeated.
    #[arg(long, value_name = "FROM-TO")]
    times: Vec<String>,
    /// Days such as sunday or monday:friday; may be repeated.
    #[arg(long, value_name = "DAYS")]
    weekdays: Vec<String>,
    /// Days of the month such as 1:7, or -1 for the last; may be repeated.
    #[arg(long, value_name = "DAYS", allow_hyphen_values = true)]
    days_of_month: Vec<String>,
    /// Time zone of these hours, such as Europe/Berlin; defaults to UTC.
    #[arg(long, value_name = "ZONE")]
    location: Option<String>,
}

impl RecurringHours {
    /// Converts the flags into the API's `timeIntervals`. Returns `None` if no flag is set.
    fn to_time_intervals(&self) -> Result<Option<Value>, String> {
        let mut interval = Map::new();
        let parse_time_range = |text: &String| {
            let (from, to) = text
                .split_once('-')
                .ok_or_else(|| format!("--times: {text:?} is not of the form 02:00-04:00"))?;
            Ok(json!({"start_time": from, "end_time": to}))
        };
        let times = self
            .times
            .iter()
            .map(parse_time_range)
            .collect::<Result<Vec<Value>, String>>()?;

        for (key, value) in [
            ("times", json!(times)),
            ("weekdays", json!(self.weekdays)),
            ("days_of_month", json!(self.days_of_month)),
        ] {
            if value.as_array().is_some_and(|items| !items.is_empty()) {
                interval.insert(key.to_owned(), value);
            }
        }

        match (interval.is_empty(), &self.location) {
            (true, None) => return Ok(None),
            (true, Some(_)) => {
                return Err("--location requires --times, --weekdays or --days-of-month".into());
            }
            (false, Some(zone)) => interval.insert("location".to_owned(), json!(zone)),
            (false, None) => None,
        };
        Ok(Some(json!([interval])))
    }
}

/// Returns the end of a silence in milliseconds: `end` if set, else `start` plus `duration`, else
/// `default_end`.
fn resolve_silence_end_time(
    start: i64,
    end: Option<&str>,
    duration: Option<&str>,
    default_end: i64,
) -> Result<i64, String> {
    let end = match (end, duration) {
        (Some(end), _) => parse_rfc3339_flag(end)?,
        (None, Some(duration)) => {
            match parse_duration(duration).map_err(|error| error.to_string())? {
                0 => return Err("silence duration must be greater than 0".into()),
                ms => start + ms,
            }
        }
        (None, None) => default_end,
    };
    if start > end {
        Err("silence cannot start after it ends".into())
    } else {
        Ok(end)
    }
}

fn parse_rfc3339_flag(text: &str) -> Result<i64, String> {
    parse_rfc3339(text).ok_or_else(|| format!("cannot parse {text:?} as an RFC 3339 time"))
}

/// Returns the current user's name from the environment. Falls back to `/etc/passwd`, because cron
/// and containers may leave the variables empty.
#[allow(
    clippy::disallowed_methods,
    reason = "the command line reads the environment"
)]
fn current_user_name() -> String {
    let mut names = ["USER", "LOGNAME"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok());
    names
        .find(|name| !name.is_empty())
        .or_else(user_name_from_passwd)
        .unwrap_or_default()
}

/// Looks up the owner of this process in `/etc/passwd`.
fn user_name_from_passwd() -> Option<String> {
    let id = std::fs::metadata("/proc/self").ok()?.uid().to_string();
    let accounts = std::fs::read_to_string("/etc/passwd").ok()?;
    let mut accounts = accounts
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>());
    accounts
        .find(|fields| fields.get(2) == Some(&id.as_str()))
        .map(|fields| fields[0].to_owned())
}

pub(super) async fn run_silence_command(
    command: SilenceCommand,
    client: &Client,
    common: &CommonFlags,
    out: &mut String,
) -> Result<(), String> {
    match command {
        SilenceCommand::Add {
            author,
            comment,
            no_require_comment,
            duration,
            start,
            end,
            annotation,
            hours,
            matchers,
        } => {
            if comment.is_empty() && !no_require_comment {
                return Err("comment required by config".into());
            }

            let start = start.map_or(Ok(now_ms()), |start| parse_rfc3339_flag(&start))?;
            let end = resolve_silence_end_time(start, end.as_deref(), Some(&duration), 0)?;
            let matchers = convert_bare_alert_name_to_matcher(matchers)
                .iter()
                .map(|text| parse_api_matcher(text))
                .collect::<Result<Vec<_>, _>>()?;
            let mut silence = json!({
                "matchers": matchers,
                "startsAt": format_rfc3339(start),
                "endsAt": format_rfc3339(end),
                "createdBy": author.unwrap_or_else(current_user_name),
                "comment": comment,
                "annotations": parse_key_value_pairs(annotation, "annotations")?,
            });
            if let Some(hours) = hours.to_time_intervals()? {
                silence["timeIntervals"] = hours;
            }

            let id = post_silence(client, &silence).await?;
            out.push_str(&format!("{id}\n"));
        }
        SilenceCommand::Query {
            expired,
            quiet,
            created_by,
            id,
            within,
            matchers,
        } => {
            let mut path = "/api/v2/silences?".to_owned();
            append_filter_params(&mut path, matchers);
            let within = within
                .map(|text| parse_duration(&text).map_err(|error| format!("--within: {error}")));
            let now = now_ms();
            let within = within.transpose()?.unwrap_or(i64::MAX / 2);

            let mut silences = client
                .get_json(&path)
                .await?
                .as_array()
                .cloned()
                .unwrap_or_default();
            let matches_flag = |value: &Value, wanted: &Option<String>| {
                wanted
                    .as_deref()
                    .is_none_or(|wanted| value.as_str() == Some(wanted))
            };
            silences.retain(|silence| {
                let ends_at = parse_api_timestamp_ms(&silence["endsAt"]);
                (ends_at <= now) == expired
                    && (ends_at - now).abs() <= within
                    && matches_flag(&silence["createdBy"], &created_by)
                    && matches_flag(&silence["id"], &id)
            });

            show_silences(silences, quiet, common, out);
        }
        SilenceCommand::Expire { ids } => {
            for id in ids {
                client
                    .send_json_request(Method::DELETE, &silence_api_path(&id), None)
                    .await?;
            }
        }
        SilenceCommand::Update {
            quiet,
            duration,
            start,
            end,
            comment,
            ids,
        } => {
            let mut changed = Vec::new();
            for id in ids {
                let mut silence = client.get_json(&silence_api_path(&id)).await?;
                let starts_at = start.as_deref().map_or(
                    Ok(parse_api_timestamp_ms(&silence["startsAt"])),
                    parse_rfc3339_flag,
                )?;
                let ends_at = resolve_silence_end_time(
                    starts_at,
                    end.as_deref(),
                    duration.as_deref(),
                    parse_api_timestamp_ms(&silence["endsAt"]),
                )?;
                silence["startsAt"] = format_rfc3339(starts_at).into();
                silence["endsAt"] = format_rfc3339(ends_at).into();
                if let Some(comment) = &comment {
                    silence["comment"] = comment.as_str().into();
                }

                silence["id"] = post_silence(client, &silence).await?.into();
                changed.push(silence);
            }
            show_silences(changed, quiet, common, out);
        }
        SilenceCommand::Import { force, file } => import_silences(force, file, client, out).await?,
    }
    Ok(())
}

fn silence_api_path(id: &str) -> String {
    format!("/api/v2/silence/{}", super::percent_encode(id))
}

/// Parses a label matcher and converts it to the JSON form of the Alertmanager API.
fn parse_api_matcher(text: &str) -> Result<Value, String> {
    let matcher = alert::parse_matcher(text)?;
    Ok(json!({
        "name": matcher.name(),
        "value": matcher.value(),
        "isEqual": matches!(matcher.match_op(), MatchOp::Equal | MatchOp::Regex),
        "isRegex": matches!(matcher.match_op(), MatchOp::Regex | MatchOp::NotRegex),
    }))
}

fn show_silences(silences: Vec<Value>, quiet: bool, common: &CommonFlags, out: &mut String) {
    if !quiet {
        return print::write_silences(out, common, silences);
    }
    for silence in silences {
        out.push_str(silence["id"].as_str().unwrap_or_default());
        out.push('\n');
    }
}

async fn post_silence(
    client: &Client,
    silence: &Value,
) -> Result<String, super::client::RequestFailure> {
    let response = client
        .send_json_request(Method::POST, "/api/v2/silences", Some(silence))
        .await?;
    Ok(response["silenceID"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

async fn import_silences(
    force: bool,
    file: Option<PathBuf>,
    client: &Client,
    out: &mut String,
) -> Result<(), String> {
    let text = match file {
        Some(file) => std::fs::read_to_string(&file)
            .map_err(|error| format!("{}: {error}", file.display()))?,
        None => {
            let mut text = String::new();
            std::io::stdin()
                .read_to_string(&mut text)
                .map_err(|error| error.to_string())?;
            text
        }
    };
    let silences: Vec<Value> = serde_json::from_str(&text)
        .map_err(|error| format!("couldn't unmarshal input data, is it JSON?: {error}"))?;

    let count = silences.len();
    let mut errors = Vec::new();
    for mut silence in silences {
        let id = silence["id"].as_str().unwrap_or_default().to_owned();
        if force {
            silence["id"] = "".into();
        }

        let mut result = post_silence(client, &silence).await;
        if result.as_ref().is_err_and(|failure| failure.status == 404) {
            // The server has no silence with this ID, so create a new one.
            silence["id"] = "".into();
            result = post_silence(client, &silence).await;
        }
        match result {
            Ok(id) => out.push_str(&format!("{id}\n")),
            Err(failure) => errors.push(format!("silence {id:?}: {}", failure.message)),
        }
    }

    match errors.as_slice() {
        [] => Ok(()),
        _ => Err(format!(
            "couldn't import {} out of {count} silences\n{}",
            errors.len(),
            errors.join("\n")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recurring_hours_convert_to_api_time_intervals() {
        let hours = RecurringHours {
            times: vec!["02:00-04:00".into()],
            weekdays: vec!["monday:friday".into()],
            location: Some("Europe/Berlin".into()),
            ..RecurringHours::default()
        };
        let json = hours.to_time_intervals().unwrap().unwrap();
        alert::Schedule::parse(&json.to_string()).unwrap();
        assert!(
            RecurringHours::default()
                .to_time_intervals()
                .unwrap()
                .is_none()
        );
        assert!(
            RecurringHours {
                location: Some("UTC".into()),
                ..RecurringHours::default()
            }
            .to_time_intervals()
            .is_err()
        );
        assert_eq!(resolve_silence_end_time(5, None, Some("1s"), 0), Ok(1005));
        assert!(resolve_silence_end_time(5, None, None, 4).is_err());
    }
}
