"""The workload of `--recipes`: `replica` uses them, `load` disturbs it, and `checks` judges."""
