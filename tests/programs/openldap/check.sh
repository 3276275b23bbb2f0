# shellcheck shell=bash
# slapd stores an entry in its memory-mapped database, and finds it.
eventually "slapd answers" client ldapwhoami -x -H ldap://ldap
client sh -c 'printf "dn: o=shop\nobjectClass: organization\nl: Lisbon\n" | ldapadd -x -H ldap://ldap -D cn=admin,o=shop -w example'
matches '^l: Lisbon' client ldapsearch -x -H ldap://ldap -b o=shop
