//! Checks the corpus of the fuzzer without running the fuzzer.

use std::fs;
use std::path::{Path, PathBuf};

use litefs_py_fuzz::{TARGETS, Target};

fn corpus(target: &Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(target.name)
}

/// Every file of the corpus: the seeds, and what a fuzzer once found.
#[test]
fn the_corpus_is_survived() {
    for target in &TARGETS {
        let mut files: Vec<_> =
            fs::read_dir(corpus(target)).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        assert!(!files.is_empty(), "{}: no corpus", target.name);
        for file in files {
            let bytes = fs::read(&file).unwrap();
            let survived = std::panic::catch_unwind(|| (target.check)(&bytes));
            assert!(survived.is_ok(), "{}: {}", target.name, file.display());
        }
    }
}

/// The seeds are what today's encoders make. `LITEFS_PY_WRITE_SEEDS=1` writes them anew.
#[test]
fn the_seeds_are_in_the_corpus() {
    let write = std::env::var_os("LITEFS_PY_WRITE_SEEDS").is_some();
    for target in &TARGETS {
        for (number, seed) in (target.seeds)().into_iter().enumerate() {
            let file = corpus(target).join(format!("seed-{number}"));
            if write {
                fs::create_dir_all(corpus(target)).unwrap();
                fs::write(&file, &seed).unwrap();
            }
            assert!(fs::read(&file).is_ok_and(|kept| kept == seed), "{}", file.display());
        }
    }
}

/// `tests/scripts/fuzz.py` takes the names of the targets from the corpus.
#[test]
fn each_directory_of_the_corpus_is_a_target() {
    let directories = fs::read_dir(corpus(&TARGETS[0]).parent().unwrap()).unwrap();
    assert_eq!(directories.count(), TARGETS.len());
}
