from django.core.wsgi import get_wsgi_application
from django.db import connection

from shop.release import KIND, VERSION

application = get_wsgi_application()

if KIND == "crash":
    raise RuntimeError(f"flaw_{VERSION}")
if KIND == "second-crashes":
    # Only the first replica starts, so the rollback must replace a task that serves.
    connection.cursor().execute(f"CREATE TABLE flaw_{VERSION} ()")
    connection.close()
