//! Replays the corpora of the fuzz targets, and mutations of them, under a counting allocator.
//!
//! Only one test allocates a significant amount of memory, so the others can run concurrently with
//! it.

use std::path::{Path, PathBuf};

use fuzz_targets::{Target, find, generate_fuzz_seeds, targets};
use peak_alloc::PeakAlloc;
use testkit::Random;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Returns the maximum memory in bytes that an input of `length` bytes may use.
fn memory_limit_for_fuzz_input(target: &Target, length: usize) -> usize {
    (target.memory_mib << 20) + 64 * length
}

/// Returns the corpus files and generated seeds of a fuzz target, with their names.
fn load_corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../corpus")
        .join(target);
    let mut files: Vec<PathBuf> = match std::fs::read_dir(&dir) {
        Ok(entries) => entries
            .map(|entry| entry.expect("a readable directory").path())
            .collect(),
        Err(_) => Vec::new(),
    };
    files.sort();

    let read = |path: PathBuf| {
        (
            path.display().to_string(),
            std::fs::read(&path).expect("a readable file"),
        )
    };
    let generated = generate_fuzz_seeds()
        .into_iter()
        .filter(|(seed_target, ..)| *seed_target == target)
        .map(|(_, name, bytes)| (name, bytes));
    files.into_iter().map(read).chain(generated).collect()
}

/// Returns a copy of `input` with a few bytes changed, cut off or repeated.
fn mutate_fuzz_input(input: &[u8], random: &mut Random) -> Vec<u8> {
    const SPECIAL_BYTES: [u8; 8] = [0, 1, 0x7f, 0x80, 0xff, b'"', b'\\', b'{'];
    let mut out = input.to_vec();
    for _ in 0..=random.below(4) {
        if out.is_empty() {
            break;
        }
        let offset = random.below(out.len());
        match random.below(4) {
            0 => out[offset] ^= 1 << random.below(8),
            1 => out[offset] = SPECIAL_BYTES[random.below(SPECIAL_BYTES.len())],
            2 => out.truncate(offset),
            _ => {
                let end = (offset + random.below(20)).min(out.len());
                let piece = out[offset..end].to_vec();
                out.splice(offset..offset, piece);
            }
        }
    }
    out
}

fn assert_fuzz_target_within_memory_limit(target: &Target, input: &[u8], description: &str) {
    MEMORY.reset_peak_usage();
    let before = MEMORY.current_usage();
    (target.run)(input);
    let used = MEMORY.peak_usage().saturating_sub(before);
    let name = target.name;
    let limit = memory_limit_for_fuzz_input(target, input.len());
    assert!(
        used <= limit,
        "{name}: {description}: {used} bytes for {} of input, the limit is {limit}",
        input.len()
    );
}

/// Runs a fuzz target on repeatedly mutated inputs for `ISOBAR_FUZZ_SECONDS` seconds. Unlike the
/// real fuzzer, this has no coverage guidance and needs no separate build.
#[allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "reads the duration from the environment and prints the input count"
)]
fn fuzz_with_mutated_inputs_until_deadline(
    target: &Target,
    files: Vec<(String, Vec<u8>)>,
    random: &mut Random,
) {
    let seconds = std::env::var("ISOBAR_FUZZ_SECONDS")
        .ok()
        .map_or(0, |text| text.parse().expect("a number"));
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(seconds);
    let mut pool: Vec<Vec<u8>> = files.into_iter().map(|(_, input)| input).collect();
    let mut count = 0;

    while std::time::Instant::now() < deadline {
        let from = random.below(pool.len());
        let mutated = mutate_fuzz_input(&pool[from], random);
        assert_fuzz_target_within_memory_limit(
            target,
            &mutated,
            &format!("mutation {mutated:02x?}"),
        );
        count += 1;

        if pool.len() < 200 {
            pool.push(mutated);
        } else if random.below(10) == 0 {
            let to = random.below(pool.len());
            pool[to] = mutated;
        }
    }

    if seconds > 0 {
        println!("{}: {count} inputs in {seconds} s", target.name);
    }
}

#[test]
fn fuzz_corpora_and_their_mutations_run_within_memory_limits() {
    let mut random = Random::new(42);
    for target in targets() {
        let files = load_corpus(target.name);
        assert!(!files.is_empty(), "{} has a corpus", target.name);

        // Run the fuzz target once first, so that lazily initialized state does not count towards
        // an input's memory limit.
        (target.run)(&files[0].1);

        for (name, input) in &files {
            assert_fuzz_target_within_memory_limit(target, input, name);
            for round in 0..100 {
                let mutated = mutate_fuzz_input(input, &mut random);
                assert_fuzz_target_within_memory_limit(
                    target,
                    &mutated,
                    &format!("{name} mutation {round}: {mutated:02x?}"),
                );
            }
        }
        fuzz_with_mutated_inputs_until_deadline(target, files, &mut random);
    }
}

#[test]
fn every_corpus_directory_and_seed_belongs_to_a_fuzz_target() {
    let corpus_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus");
    let dir_names = std::fs::read_dir(corpus_dir)
        .expect("the corpus")
        .map(|entry| entry.expect("an entry").file_name());
    let dir_names = dir_names.map(|name| name.into_string().expect("a plain name"));
    for name in dir_names.chain(
        generate_fuzz_seeds()
            .into_iter()
            .map(|(target, ..)| target.to_owned()),
    ) {
        assert!(find(&name).is_some(), "{name} is not a fuzz target");
    }
}

/// Writes the seeds for the fuzzer to the directory that `ISOBAR_SEEDS` names.
#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "the environment names the directory"
)]
fn fuzz_seeds_are_written_to_the_requested_directory() {
    let Ok(dir) = std::env::var("ISOBAR_SEEDS") else {
        let missing = "ISOBAR_SEEDS names no directory to write the seed corpus to";
        testkit::has_test_prerequisites("fuzz", Some(missing.to_owned()));
        return;
    };
    for (target, name, bytes) in generate_fuzz_seeds() {
        let dir = Path::new(&dir).join(target);
        std::fs::create_dir_all(&dir).expect("the directory is created");
        std::fs::write(dir.join(name), bytes).expect("the seed is written");
    }
}
