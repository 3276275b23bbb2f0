# shellcheck shell=bash
# supervisord restarts Gunicorn, and forwards its output.
eventually "Gunicorn answers" matches 'Hello world' fetch app:8000
inside app supervisorctl signal TERM web
eventually "Gunicorn has restarted" prints 2 inside app grep -c spawned: /var/log/supervisor/supervisord.log
eventually "Gunicorn answers again" matches 'Hello world' fetch app:8000/again
eventually "the request is logged" matches 'GET /again' logs app
