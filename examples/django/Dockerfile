# The site and its worker. They need only the client, which this installs from the source tree.
ARG BASE_IMAGE=python:3.14-slim
FROM ${BASE_IMAGE}
COPY LICENSE /usr/src/esker/
COPY esker /usr/src/esker/esker
COPY esker-client /usr/src/esker/esker-client
RUN python3 -m venv /opt/shop \
    && /opt/shop/bin/pip install --no-cache-dir '/usr/src/esker/esker-client[django]' gunicorn \
    && useradd --create-home --home-dir /var/lib/shop shop
COPY examples/django/shop /usr/src/site/shop
ENV PATH=/opt/shop/bin:$PATH PYTHONPATH=/usr/src/site DJANGO_SETTINGS_MODULE=shop.settings
USER shop
