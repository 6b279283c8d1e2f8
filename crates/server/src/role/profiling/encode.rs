//! Encodes sampled stacks as a gzipped pprof profile. It includes the names of the functions, so
//! that it can be read without the binary.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use model::seam::{Clock as _, SystemClock};
use prost::Message;

/// The result of a profiler.
pub(super) struct StackSamples {
    /// The name and unit of the values.
    pub(super) value: (&'static str, &'static str),
    pub(super) duration: Duration,
    /// A regular expression for the functions that count as part of their callers.
    pub(super) hidden_callees: &'static str,
    pub(super) comment: &'static str,
    /// The addresses of each stack, the innermost first, and its value.
    pub(super) stacks: Vec<(Vec<usize>, i64)>,
}

impl StackSamples {
    pub(super) fn encode(self) -> anyhow::Result<Vec<u8>> {
        let mut builder = ProfileBuilder::default();
        builder.string("");
        for (addresses, value) in self.stacks {
            let location_ids = addresses.iter().map(|at| builder.location(*at)).collect();
            builder.profile.samples.push(Sample {
                location_ids,
                values: vec![value],
            });
        }
        // The parsed symbols take tens of megabytes.
        backtrace::clear_symbol_cache();

        let now = Duration::from_millis(SystemClock::new().now_ms().unsigned_abs());
        let value_type = ValueType {
            name: builder.string(self.value.0),
            unit: builder.string(self.value.1),
        };
        let profile = Profile {
            sample_types: vec![value_type],
            period_type: Some(value_type),
            mappings: vec![Mapping {
                id: MAPPING_ID,
                memory_limit: u64::MAX,
                file: builder.string("isobar"),
                has_functions: true,
            }],
            drop_frames: builder.string(self.hidden_callees),
            comments: Vec::from_iter(Some(builder.string(self.comment)).filter(|id| *id > 0)),
            time_nanos: now.saturating_sub(self.duration).as_nanos() as u64,
            duration_nanos: self.duration.as_nanos() as u64,
            ..builder.profile
        };
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(&profile.encode_to_vec())?;
        Ok(gzip.finish()?)
    }
}

/// Puts the module of its source file before a function's name. The line tables of a release build
/// have only names such as `build`, and pprof would merge all functions that share one.
fn qualified_name(name: String, file: &str) -> String {
    let has_path =
        (name.split('<').next()).is_some_and(|path| path.is_empty() || path.contains("::"));
    let source = (file.strip_suffix(".rs")).and_then(|file| file.rsplit_once("/src/"));
    let Some((package, module)) = source.filter(|_| !has_path) else {
        return name;
    };
    let package = package.rsplit('/').next().unwrap_or(package);
    let modules = module
        .split('/')
        .filter(|part| !matches!(*part, "mod" | "lib"));
    Vec::from_iter([package].into_iter().chain(modules).chain([&*name])).join("::")
}

const MAPPING_ID: u64 = 1;

#[derive(Default)]
struct ProfileBuilder {
    profile: Profile,
    strings: HashMap<String, u64>,
    /// The ids of the functions by their name and file.
    functions: HashMap<(u64, u64), u64>,
    locations: HashMap<usize, u64>,
}

impl ProfileBuilder {
    fn string(&mut self, text: &str) -> u64 {
        *self.strings.entry(text.to_owned()).or_insert_with(|| {
            self.profile.strings.push(text.to_owned());
            self.profile.strings.len() as u64 - 1
        })
    }

    fn function(&mut self, name: &str, file: &str) -> u64 {
        // pprof demangles a name that is also the system name, which garbles those of Rust.
        let is_mangled = name.starts_with("_Z");
        let (name, file) = (self.string(name), self.string(file));
        *self.functions.entry((name, file)).or_insert_with(|| {
            let id = self.profile.functions.len() as u64 + 1;
            self.profile.functions.push(Function {
                id,
                name,
                system_name: if is_mangled { name } else { 0 },
                file,
            });
            id
        })
    }

    fn location(&mut self, address: usize) -> u64 {
        if let Some(id) = self.locations.get(&address) {
            return *id;
        }
        let mut lines = Vec::new();
        backtrace::resolve(std::ptr::without_provenance_mut(address), |symbol| {
            let Some(name) = symbol.name() else { return };
            let file = symbol.filename().unwrap_or(Path::new("")).to_string_lossy();
            let name = qualified_name(format!("{name:#}"), &file);
            lines.push(Line {
                function_id: self.function(&name, &file),
                line: symbol.lineno().unwrap_or(0).into(),
            });
        });
        let id = self.profile.locations.len() as u64 + 1;
        self.profile.locations.push(Location {
            id,
            mapping_id: MAPPING_ID,
            address: address as u64,
            lines,
        });
        self.locations.insert(address, id);
        id
    }
}

/// The fields of pprof's `profile.proto` that are used. Texts are indexes into `strings`.
#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    mappings: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(uint64, tag = "7")]
    drop_frames: u64,
    #[prost(uint64, tag = "9")]
    time_nanos: u64,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(uint64, repeated, tag = "13")]
    comments: Vec<u64>,
}

#[derive(Clone, Copy, Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    name: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_ids: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
}

#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "3")]
    memory_limit: u64,
    #[prost(uint64, tag = "5")]
    file: u64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping_id: u64,
    #[prost(uint64, tag = "3")]
    address: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
    #[prost(uint64, tag = "2")]
    line: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint64, tag = "3")]
    system_name: u64,
    #[prost(uint64, tag = "4")]
    file: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bare_names_of_rust_functions_get_their_module() {
        let file = "/rustc/1/library/alloc/src/raw_vec/mod.rs";
        for (name, file, expected) in [
            ("grow<a::B>", file, "alloc::raw_vec::grow<a::B>"),
            ("build", "crates/model/src/lib.rs", "model::build"),
            ("alloc::grow", file, "alloc::grow"),
            ("<a::B>::grow", file, "<a::B>::grow"),
            ("imalloc", "jemalloc/src/jemalloc.c", "imalloc"),
        ] {
            assert_eq!(qualified_name(name.into(), file), expected);
        }
    }
}
