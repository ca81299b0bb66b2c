"""Dataset readers, one per `data.kind`, and the file parsers that they share."""
