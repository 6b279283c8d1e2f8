//! A protobuf writer over one buffer, the counterpart of `wire`. Fields are written in call order.
//! Callers choose whether zero values are omitted, as in proto3, or written.

pub(crate) use model::varint::zigzag as encode_zigzag;

/// Appends protobuf fields to a buffer.
#[derive(Debug, Default)]
pub(crate) struct WireWriter {
    pub(crate) out: Vec<u8>,
}

impl WireWriter {
    pub(crate) fn write_varint(&mut self, value: u64) {
        model::varint::push_varint(&mut self.out, value);
    }

    fn write_tag(&mut self, field: u32, wire_type: u32) {
        self.write_varint(u64::from(field << 3 | wire_type));
    }

    /// Writes a varint field, unless the value is zero.
    pub(crate) fn write_uint(&mut self, field: u32, value: u64) {
        if value != 0 {
            self.write_uint_always(field, value);
        }
    }

    /// Writes a varint field even if the value is zero, as members of a `oneof` require.
    pub(crate) fn write_uint_always(&mut self, field: u32, value: u64) {
        self.write_tag(field, 0);
        self.write_varint(value);
    }

    /// Writes a zigzag-encoded field, unless the value is zero.
    pub(crate) fn write_sint(&mut self, field: u32, value: i64) {
        self.write_uint(field, encode_zigzag(value));
    }

    /// Writes a double field, unless all its bits are zero.
    pub(crate) fn write_double(&mut self, field: u32, value: f64) {
        if value.to_bits() != 0 {
            self.write_double_always(field, value);
        }
    }

    /// Writes a double field even if the value is zero.
    pub(crate) fn write_double_always(&mut self, field: u32, value: f64) {
        self.write_tag(field, 1);
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a protobuf bytes or string field, even if it is empty.
    pub(crate) fn write_bytes(&mut self, field: u32, bytes: &[u8]) {
        self.write_tag(field, 2);
        self.write_varint(bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    /// Writes a nested message whose fields are added by `write`.
    pub(crate) fn write_message(&mut self, field: u32, write: impl FnOnce(&mut Self)) {
        self.write_tag(field, 2);
        let start = self.out.len();
        // Most messages are shorter than 128 bytes, so reserve one byte for the length and shift
        // the content if it needs more.
        self.out.push(0);
        write(self);

        let length = self.out.len() - start - 1;
        if length < 0x80 {
            self.out[start] = length as u8;
            return;
        }
        let end = self.out.len();
        self.out[start] = length as u8 | 0x80;
        self.write_varint(length as u64 >> 7);
        let added = self.out.len() - end;
        self.out[start + 1..].rotate_right(added);
    }

    /// Writes a packed varint field, unless it is empty.
    pub(crate) fn write_packed_varints(
        &mut self,
        field: u32,
        values: impl IntoIterator<Item = u64>,
    ) {
        let mut inner = Self::default();
        for value in values {
            inner.write_varint(value);
        }
        if !inner.out.is_empty() {
            self.write_bytes(field, &inner.out);
        }
    }

    /// Writes a packed double field, unless it is empty.
    pub(crate) fn write_packed_doubles(&mut self, field: u32, values: &[f64]) {
        if values.is_empty() {
            return;
        }
        self.write_tag(field, 2);
        self.write_varint(8 * values.len() as u64);
        for value in values {
            self.out.extend_from_slice(&value.to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Kind, WireReader, decode_zigzag as back};

    #[test]
    fn written_protobuf_fields_round_trip() {
        let mut writer = WireWriter::default();
        writer.write_message(1, |inner| {
            inner.write_bytes(2, &[7; 200]);
            inner.write_sint(3, -5);
        });
        writer.write_packed_varints(4, [1, 300]);
        writer.write_packed_doubles(5, &[0.5, -0.0]);
        writer.write_uint(6, 0);
        writer.write_double(7, -0.0);

        let mut wire = WireReader::new(&writer.out, "test");
        assert_eq!(wire.read_tag(), Ok((1, Kind::Bytes)));
        let mut inner = wire.read_message("inner").unwrap();
        assert_eq!(inner.read_tag(), Ok((2, Kind::Bytes)));
        assert_eq!(inner.read_byte_range().unwrap().len(), 200);
        assert_eq!(inner.read_tag(), Ok((3, Kind::Varint)));
        assert_eq!(back(inner.read_varint().unwrap()), -5);
        assert!(inner.is_at_end());

        assert_eq!(wire.read_tag(), Ok((4, Kind::Bytes)));
        let mut found = Vec::new();
        wire.read_varints(Kind::Bytes, |v| found.push(v)).unwrap();
        assert_eq!(found, [1, 300]);

        assert_eq!(wire.read_tag(), Ok((5, Kind::Bytes)));
        let mut doubles = Vec::new();
        wire.read_doubles(Kind::Bytes, &mut doubles, "doubles", 0)
            .unwrap();
        assert_eq!(
            doubles.iter().map(|v| v.to_bits()).collect::<Vec<_>>(),
            [0.5f64.to_bits(), 1 << 63]
        );

        assert_eq!(wire.read_tag(), Ok((7, Kind::Fixed64)));
        assert_eq!(wire.read_double().unwrap().to_bits(), 1 << 63);
        assert!(wire.is_at_end());
    }
}
