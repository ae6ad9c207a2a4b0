"""Coverage-guided fuzz targets, run with atheris."""
