"""Output that is too long to sit beside its command, or that several commands share."""
