wsgi_app = "shop.wsgi"
bind = "0.0.0.0:8000"
worker_class = "shop.worker.GracefulWorker"
threads = 4
keepalive = 75
preload_app = True
loglevel = "warning"
