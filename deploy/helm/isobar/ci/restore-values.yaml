replicas: 6
restore:
  backup: 20260131T180000Z-0123456789abcdef
  objstoreSecret: bucket
  parts: 6
  drill: true
