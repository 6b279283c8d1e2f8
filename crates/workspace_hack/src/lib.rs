//! Gives third-party crates the same features in every test build. It has no code.
//!
//! Cargo unifies features only among the packages that a command selects, so `-p alert` would
//! compile other variants of dependencies than `--workspace`. Every package therefore has this one
//! as a development dependency, which leaves release builds unchanged. The test
//! `each_package_alone_has_the_features_of_the_workspace` names any feature that is missing here.
