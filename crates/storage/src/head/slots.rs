//! Sets of slots (indexes of a target's series) as bitmaps of 64-bit words. A missing word counts
//! as all zeros.

/// Returns whether the bitmap `bits` contains the series index `slot`.
pub(crate) fn has_bit(bits: &[u64], slot: u32) -> bool {
    bits.get(slot as usize / 64)
        .is_some_and(|word| word >> (slot % 64) & 1 == 1)
}

/// Adds the series index `slot` to the bitmap `bits`.
pub(crate) fn set_bit(bits: &mut Vec<u64>, slot: u32) {
    let word = slot as usize / 64;
    if word >= bits.len() {
        bits.resize(word + 1, 0);
    }
    bits[word] |= 1 << (slot % 64);
}

/// Returns the series indexes (slots) in the bitmap `bits`, ascending.
pub(crate) fn iter_set_bits(bits: &[u64]) -> impl Iterator<Item = u32> + '_ {
    (0u32..).zip(bits).flat_map(|(word, bits)| {
        crate::codec::positions_of_set_bits(*bits).map(move |bit| word * 64 + bit as u32)
    })
}
