//! Primitives of this crate's encodings: fixed-width little-endian numbers and length-prefixed
//! bytes.

/// Encodes numbers, strings and values composed of them by appending to a buffer.
#[derive(Debug, Default)]
pub(crate) struct Writer(pub(crate) Vec<u8>);

impl Writer {
    pub(crate) fn write_u8(&mut self, byte: u8) {
        self.0.push(byte);
    }

    pub(crate) fn write_u64(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    /// Appends `bytes`, prefixed with their length as a `u64`.
    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u64(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn write_str(&mut self, text: &str) {
        self.write_bytes(text.as_bytes());
    }
}

/// Decodes numbers and strings from the front of a slice. Each method returns `None` if the input
/// is truncated or invalid.
#[derive(Debug)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn read_u8(&mut self) -> Option<u8> {
        let (byte, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*byte)
    }

    pub(crate) fn read_u64(&mut self) -> Option<u64> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*bytes))
    }

    pub(crate) fn read_bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.read_u64()?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    pub(crate) fn read_string(&mut self) -> Option<String> {
        std::str::from_utf8(self.read_bytes()?)
            .ok()
            .map(str::to_owned)
    }

    /// Checks that the whole input has been read. Returns `None` if any bytes remain.
    pub(crate) fn expect_end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}
