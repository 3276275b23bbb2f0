# shellcheck shell=bash
# MongoDB finds itself in a replica set by its service's name, and keeps a transaction through a restart.
mongo() { client /opt/conda/bin/python -c "import pymongo; mongo = pymongo.MongoClient('mongodb://mongo/?$1'); $2"; }
process_id() { mongo replicaSet=rs0 'print(mongo.admin.command("hello")["topologyVersion"]["processId"])'; }
eventually "MongoDB answers" prints 8 mongo directConnection=true 'print(mongo.server_info()["versionArray"][0])'
mongo directConnection=true 'mongo.admin.command("replSetInitiate", {"_id": "rs0", "members": [{"_id": 0, "host": "mongo"}]})'
old_process=$(process_id)
mongo replicaSet=rs0 'mongo.start_session().with_transaction(lambda s: mongo.shop.orders.insert_one({"item": "tea"}, session=s))'
inside mongo kill 1
has_restarted() { local process; process=$(process_id) && [ "$process" != "$old_process" ]; }
eventually "MongoDB has restarted" has_restarted
prints tea mongo replicaSet=rs0 'print(mongo.shop.orders.find_one()["item"])'
