from gunicorn.workers.gthread import ThreadWorker


class GracefulWorker(ThreadWorker):
    """After SIGTERM, closes its port at once, and ends each open connection with a last response.

    Gunicorn's own worker drops its keep-alive connections, which fails requests behind any TCP load balancer.
    """

    is_stopping = False

    def handle_exit(self, sig, frame):
        self.is_stopping = True
        self.max_keepalived = 0

    # The main loop calls this after each poll.
    def murder_keepalived(self):
        super().murder_keepalived()
        if self.is_stopping:
            while self.sockets:
                listener = self.sockets.pop()
                self.poller.unregister(listener)
                listener.close()
            self.alive = self.nr_conns > 0
