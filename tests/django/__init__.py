"""`esker.django`, in the Django project in `project/`."""
