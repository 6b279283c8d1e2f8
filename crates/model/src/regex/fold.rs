//! Case-insensitive character classes of regular expressions. As in Go, a negated item is first
//! extended with the other cases of its characters and then negated. Only the few thousand
//! characters that have another case are examined, so a class of all characters costs no more than
//! a small one.

use std::sync::LazyLock;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use super::syntax::ClassItem;

/// Returns the characters of `items` together with their other cases.
pub(super) fn case_folded_class(items: &[ClassItem]) -> ClassUnicode {
    let mut folded = ClassUnicode::empty();
    for item in items {
        let (mut class, negated) = match item {
            ClassItem::Range(low, high) => (class_of_code_point_range(*low, *high), false),
            ClassItem::Ascii { ranges, negated } => {
                let ranges = ranges
                    .iter()
                    .map(|(low, high)| ClassUnicodeRange::new((*low).into(), (*high).into()));
                (ClassUnicode::new(ranges), *negated)
            }
            ClassItem::Unicode { name, negated } => (unicode_class_by_name(name), *negated),
        };

        let mut foldable = class.clone();
        foldable.intersect(&FOLDABLE);
        // Case folding fails only without the Unicode case tables, which are compiled in.
        if foldable.try_case_fold_simple().is_ok() {
            class.union(&foldable);
        }
        if negated {
            class.negate();
        }
        folded.union(&class);
    }
    folded
}

/// The class of all characters that have an upper-, lower- or title-case variant.
static FOLDABLE: LazyLock<ClassUnicode> = LazyLock::new(|| {
    let mut class = unicode_class_by_name("Changes_When_Casemapped");
    class.union(&unicode_class_by_name("Changes_When_Casefolded"));
    class
});

/// Returns the class of the code points `low..=high`, excluding surrogates.
fn class_of_code_point_range(low: u32, high: u32) -> ClassUnicode {
    let parts = [(low, high.min(0xd7ff)), (low.max(0xe000), high)];
    ClassUnicode::new(
        parts
            .into_iter()
            .filter(|(from, to)| from <= to)
            .filter_map(|(from, to)| {
                Some(ClassUnicodeRange::new(
                    char::from_u32(from)?,
                    char::from_u32(to)?,
                ))
            }),
    )
}

/// Returns the class `\p{name}`. It is empty if `regex_syntax` does not know the name, as with the
/// surrogate class.
fn unicode_class_by_name(name: &str) -> ClassUnicode {
    let hir = regex_syntax::parse(&format!("\\p{{{name}}}"));
    match hir.as_ref().map(|hir| hir.kind()) {
        Ok(HirKind::Class(Class::Unicode(class))) => class.clone(),
        _ => ClassUnicode::empty(),
    }
}
